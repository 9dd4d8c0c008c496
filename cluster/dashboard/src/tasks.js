// The Tasks view: a search of finished and unfinished tasks, with export and bulk actions.
import { useRef, useState } from "preact/hooks";
import { call, get, may, url } from "./api.js";
import { BulkAction } from "./bulk.js";
import { Action, html, Notice, Problem, State, Table, TaskLink } from "./components.js";
import { describe, Filter, parametersOf } from "./filter.js";
import { firstLine, pluralize, span, timestamp } from "./format.js";
import { groupsWith } from "./groups.js";
import { mergedPage } from "./merged-pages.js";
import { usePages } from "./pages.js";
import { shownState, suspendedAttempts, Wait } from "./waiting.js";

const ACTIONS = { redrive: "Retry", discard: "Discard", cancel: "Cancel tasks" };
const FINISHED = ["done", "failed", "cancelled", "expired"];
const NOT_SEARCHED = "What an App's codecs have encrypted or offloaded is not searched.";
const EXPORT_ROWS = 1000;
const IDS_MAX = 1000;
const attemptsOf = (task) => task.attempts + suspendedAttempts(task);
const ORDERS = {
  newest: (task) => -task.enqueued_at_ms,
  oldest: (task) => task.enqueued_at_ms,
  state: shownState,
  tries: (task) => -attemptsOf(task),
};

// A URL omits the parameters that are false.
const inUrl = (shown) => ({ ...shown, is_waiting: shown.is_waiting?.toString() });

async function newestPage(base, parameters, before, signal) {
  const page = await get(`${base}v1/search`, { ...inUrl(parameters), before }, { signal });
  return { rows: page.tasks, next: page.next_before, coverage: page.coverage };
}

// The history has only one order, so the others are read from the node's memory.
async function sortedPage(base, shown, sort, page, signal) {
  const { tasks, has_more } = await call(
    "POST",
    `${base}page/tasks`,
    { shown, sort, page },
    { signal },
  );
  // Memory does not keep the arguments of finished tasks.
  const notice = shown.text
    ? "In this order, only the arguments of unfinished and dead tasks are searched."
    : "This order covers only unfinished, dead and recently finished tasks.";
  return { rows: tasks, next: has_more ? page + 1 : null, coverage: { notice } };
}

function searchPage(shown, sort, first, cursor, signal) {
  const key = ORDERS[sort || "newest"] ?? ((task) => task[sort] ?? "");
  const compare = (a, b) => (key(a) < key(b) ? -1 : +(key(a) > key(b)));
  const read = (base, at) =>
    sort ? sortedPage(base, shown, sort, at, signal) : newestPage(base, shown, at, signal);
  return mergedPage({ numbers: groupsWith(shown), first, compare, read }, cursor);
}

// A node streams only its own group's tasks, so the browser assembles the file for several groups.
function Export({ shown }) {
  const label = "Export as JSON Lines";
  if (groupsWith(shown).length === 1)
    return html`<a href=${url("v1/search/export", inUrl(shown))} download="tasks.jsonl"
      >${label}</a
    >`;
  async function act() {
    const lines = [];
    let page = { next: 0 };
    while (page.next !== null) {
      page = await searchPage({ ...shown, count_max: EXPORT_ROWS }, false, 0, page.next);
      lines.push(page.rows.map((each) => `${JSON.stringify(each)}\n`).join(""));
    }
    const { coverage } = page;
    if (coverage.notice) lines.push(`${JSON.stringify({ coverage })}\n`);
    const href = URL.createObjectURL(new Blob(lines));
    Object.assign(document.createElement("a"), { href, download: "tasks.jsonl" }).click();
    URL.revokeObjectURL(href);
    return coverage.notice || null;
  }
  return html`<${Action} needs="search" label=${label} act=${act} />`;
}

function Progress({ found }) {
  const { rows, next, at, isRunning, isCancelled, error } = found;
  if (isRunning)
    return html`<span role="status" class="busy">Searching… ${rows.length} found</span>
      <button onClick=${found.cancel}>Cancel search</button>`;
  if (isCancelled || error)
    return html`<span role="status"
        >The search ${error ? "failed" : "was cancelled"} after
        ${pluralize(rows.length, "task")}.</span
      >
      <button onClick=${found.more}>Continue</button>`;
  return html`<span role="status" class="dim"
      >${next !== null && "First "}${pluralize(rows.length, "task")} at ${timestamp(at)}</span
    >
    <button onClick=${found.restart}>Refresh</button>`;
}

const Summary = ({ task, now, query }) =>
  html`<${TaskLink} of=${task} /> ${task.own_id && html`<div class="dim">id ${task.own_id}</div>`}
    ${task.wait && html`<${Wait} of=${task.wait} now=${now} query=${query} />`}
    ${task.error && html`<div class="dim">${firstLine(task.error)}</div>`}`;

function runTime({ state, started_at_ms, finished_at_ms }) {
  const hasRun = started_at_ms && ["done", "failed", "dead"].includes(state);
  return hasRun && finished_at_ms && span(finished_at_ms - started_at_ms);
}

export function Tasks({ live, query }) {
  const sort = query.sort !== "newest" && query.sort;
  const first = sort ? +query.page || 0 : 0;
  // A period such as "last hour" is fixed when a search starts, for its pages and bulk actions.
  const parameters = useRef(parametersOf(query));
  const found = usePages((cursor, signal) => {
    if (cursor === first) parameters.current = parametersOf(query);
    return searchPage(parameters.current, sort, first, cursor, signal);
  }, first);
  const [checked, setChecked] = useState([]);
  const ids = checked.filter((id) => found.rows.some((each) => each.id === id));
  const toggle = (id) =>
    setChecked(ids.includes(id) ? ids.filter((each) => each !== id) : [...ids, id]);
  const box = ({ id, state }) =>
    (!FINISHED.includes(state) || ids.includes(id)) &&
    html`<input
      type="checkbox"
      aria-label="Select ${id}"
      checked=${ids.includes(id)}
      onChange=${() => toggle(id)}
    />`;
  const columns = [
    ...(may("sweep") ? [["Select", box, "tight select"]] : []),
    [
      "Task",
      (task) => html`<${Summary} task=${task} now=${live.now} query=${{ ...query, page: null }} />`,
      "text",
    ],
    ["State", (each) => html`<${State} of=${shownState(each)} />`],
    ["Queue", (each) => each.queue],
    ["Worker", (each) => each.worker, "wide"],
    ["Attempts", attemptsOf, "number wide"],
    ["Run time", runTime, "number wide nowrap"],
    [
      "Finished or enqueued",
      (each) => timestamp(each.finished_at_ms ?? each.enqueued_at_ms),
      "number nowrap dim",
    ],
  ];
  // Selected rows that have left the list must not turn the selection into "all matches".
  const hasSelection = checked.length > 0;
  const shown = parameters.current;
  const isUnfinished = (task) => !FINISHED.includes(task.state);
  // If all matches are on the page, an action must not reach those that have matched only since.
  const listed = found.rows.filter(isUnfinished).map((each) => each.id);
  const isComplete = !first && found.next === null && listed.length <= IDS_MAX;
  const wanted = hasSelection ? { shown, ids } : isComplete ? { shown, ids: listed } : { shown };
  const groups = hasSelection ? null : groupsWith(shown);
  const about = hasSelection ? `The ${pluralize(ids.length, "selected task")}` : describe(shown);
  const canAct = may("sweep") && found.rows.some((each) => found.next || isUnfinished(each));
  return html`<div class="row head">
      <h1>Tasks</h1>
      <${Export} shown=${shown} />
    </div>
    <${Filter} query=${query} queues=${live.queues} />
    <${Problem} error=${found.error} /><${Notice} coverage=${found.coverage} />
    <div class="row toolbar">
      <div class="row"><${Progress} found=${found} /></div>
      ${
        canAct &&
        html`<div class="row">
          ${hasSelection && html`<button onClick=${() => setChecked([])}>Clear selection</button>`}
          <span class="dim">${hasSelection ? `${ids.length} selected:` : "All matches:"}</span>
          ${Object.entries(ACTIONS).map(([action, label]) => html`<${BulkAction} action=${action} label=${label} wanted=${wanted} about=${about} groups=${groups} />`)}
        </div>`
      }
    </div>
    ${
      (found.rows.length > 0 || found.next === null) &&
      html`<${Table}
        label="Tasks"
        isWhole
        isStacked
        columns=${columns}
        rows=${found.rows}
        keyOf=${(each) => `${each.group} ${each.sequence}`}
        empty=${`No matching tasks.${shown.text ? ` ${NOT_SEARCHED}` : ""}`}
      />`
    }
    ${
      found.next &&
      found.rows.length > 0 &&
      html`<button onClick=${found.isRunning ? found.cancel : found.more}>
        ${found.isRunning ? "Stop loading" : "Show more"}
      </button>`
    }`;
}
