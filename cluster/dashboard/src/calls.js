// Looks up the calls of the tasks that a list has only names for, in one search per render.
import { useEffect, useState } from "preact/hooks";
import { get, may } from "./api.js";
import { askGroups, groupsWith } from "./groups.js";

const IDS_PER_URL = 100;
const CHARACTERS_MAX = 100;
let batch = null;

export const shortCall = (text) =>
  text?.length > CHARACTERS_MAX ? `${text.slice(0, CHARACTERS_MAX - 1)}…` : text;

async function search(ids) {
  await new Promise((resolve) => setTimeout(resolve)); // Other rows add their ids meanwhile.
  batch = null;
  const read = (base) => get(`${base}v1/search`, { task_ids: ids.join(), count_max: 1000 });
  // A list is useful without calls, which older nodes do not return.
  const { values } = await askGroups(groupsWith({ ids }), read).catch(() => ({ values: [] }));
  return values.flatMap((each) => each.tasks);
}

// Return a task's call, such as "fulfil(order=17)", once it is known.
export function useCall({ id, sequence, name, call }) {
  const [tasks, setTasks] = useState([]);
  useEffect(() => {
    if (!name || call !== undefined || !may("search")) return;
    if (!batch || batch.ids.length === IDS_PER_URL) batch = { ids: [] };
    batch.ids.push(id);
    (batch.tasks ??= search(batch.ids)).then(setTasks);
  }, [id]);
  // An id can be used again, so the member of a workflow may not be its newest task.
  const same = tasks.filter((each) => each.id === id && each.call.endsWith(")"));
  const text = (same.find((each) => each.sequence === sequence) ?? same[0])?.call;
  return call ?? shortCall(text);
}
