// The Workers view: each worker and the tasks that it is running.
import { useState } from "preact/hooks";
import { getAll, getState, may, useRead } from "./api.js";
import { html, renderResult, Table, TaskLink } from "./components.js";
import { span } from "./format.js";
import { addRows, askGroups, coverageOf, groupsWith } from "./groups.js";

const SLOW_FACTOR = 5;
const LONG_MS_MIN = 5000;
const TASKS_SHOWN = 10;
const textsOf = ({ worker, about }) => [
  worker,
  about?.host,
  about?.app,
  about?.app_version,
  ...(about?.queues ?? []),
];

async function read() {
  const { names } = may("task_names") ? await getState("v1/task-names") : { names: [] };
  const average = new Map(names.map((each) => [each.name, each.run_ms / each.runs]));
  const found = await askGroups(groupsWith(), async (base) => ({
    workers: await getAll(`${base}v1/workers`, "workers", "after_worker"),
  }));
  const add = (a, b) => ({
    ...a,
    about: a.about ?? b.about,
    leased: a.leased + b.leased,
    tasks: [...a.tasks, ...b.tasks].sort((x, y) => x.leased_at_ms - y.leased_at_ms),
  });
  const workers = addRows(
    found.values.map((each) => each.workers),
    (each) => each.worker,
    add,
  );
  return { average, workers, coverage: coverageOf(found) };
}

function Attempt({ task, ms, average }) {
  const isLong = ms > LONG_MS_MIN && ms > SLOW_FACTOR * average;
  return html`<div>
    <${TaskLink} of=${task} /><span class=${isLong ? "state late" : "dim"}
      >${ms < 1000 ? " <1\u00a0s" : ` ${span(ms)}`}${isLong && `, average ${span(average)}`}</span
    >
  </div>`;
}

// The node lists a worker's oldest tasks first.
function Running({ tasks, show }) {
  const [isOpen, setOpen] = useState(false);
  const more = tasks.length - TASKS_SHOWN;
  return html`${(isOpen ? tasks : tasks.slice(0, TASKS_SHOWN)).map(show)}
  ${more > 0 && html`<button aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>${isOpen ? "Show fewer" : `Show ${more} more`}</button>`}`;
}

export function Workers({ live }) {
  const found = useRead(read, "", { everyMs: 2000 });
  // A task may have finished since the list was read, so its run time is as of that read.
  const run = (task) =>
    html`<${Attempt}
      key=${task.id}
      task=${task}
      ms=${found.at - task.leased_at_ms}
      average=${found.value.average.get(task.name)}
    />`;
  const identity = ({ worker, about }) =>
    html`${about?.host ?? worker}
      <div class="dim">
        ${about ? [about.app, about.app_version].join(" ") : "no details reported"}
      </div>`;
  const columns = [
    ["Host and App", identity, "text"],
    ["Process", ({ about }) => about?.process, "wide"],
    ["Queues", ({ about }) => about?.queues?.join(", "), "wide"],
    ["Uptime", ({ about }) => about?.started_at_ms && span(live.now - about.started_at_ms), "wide"],
    ["Slots", ({ about, leased }) => `${leased}/${about?.slots ?? "?"}`, "labelled"],
    [
      "Running",
      ({ tasks }) => (tasks.length ? html`<${Running} tasks=${tasks} show=${run} />` : "idle"),
      "text",
    ],
  ];
  return html`<h1>Workers</h1>
    ${renderResult(found, ({ workers }) => html`<${Table} label="Workers" isStacked columns=${columns} rows=${workers} keyOf=${(each) => each.worker} textsOf=${textsOf} empty="No workers are running. Start one with: raftq worker MODULE:APP" />`)}`;
}
