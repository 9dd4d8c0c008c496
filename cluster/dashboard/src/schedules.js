// The views of all schedules and of one: latest outcomes, upcoming ticks, manual runs and pausing.
import { useEffect, useRef, useState } from "preact/hooks";
import { call, get, TIMEOUT_MS, useRead } from "./api.js";
import { shortCall } from "./calls.js";
import {
  Action,
  Details,
  html,
  Notice,
  QueueLink,
  renderResult,
  State,
  Table,
  tone,
} from "./components.js";
import { firstLine, timestamp, link, number, pluralize, span } from "./format.js";
import { Pager } from "./paging.js";
import { shownState } from "./waiting.js";

const FAILURES = ["dead", "failed", "expired", "retrying"];
const SYMBOLS = { done: "✓", dead: "✕", failed: "✕", expired: "✕", retrying: "!", cancelled: "–" };
const UNLIMITED_KEY = "raftq:unlimited";
const TYPING_MS = 200;
const readPage = (wanted) =>
  call("POST", "page/schedules", wanted, { signal: AbortSignal.timeout(TIMEOUT_MS) });
const pathOf = (name) => `v1/schedules/${encodeURIComponent(name)}`;
const when = ({ cron, timezone, every_ms }) =>
  cron ? `${cron} (${timezone ?? "UTC"})` : `every ${span(every_ms)}`;

async function runNow(name, isUnlimited) {
  const startedOn = location.hash; // The user may have left by the time of the response.
  const { schedule } = await get(pathOf(name));
  const { queue, payload, payload_base64, priority, attempts_max } = schedule;
  const options = isUnlimited
    ? { limit_key: UNLIMITED_KEY, ...schedule.options }
    : schedule.options;
  const tasks = [{ payload, payload_base64, priority, attempts_max, options }];
  const enqueued = await call("POST", `v1/queues/${queue}/tasks`, { tasks });
  if (location.hash === startedOn) location.hash = link("task", { id: enqueued.tasks[0].id });
  return { is_changed: enqueued.tasks[0].created };
}

async function setPaused(name, paused) {
  const { schedule } = await get(pathOf(name)); // A deploy may have changed it.
  return call("PUT", pathOf(name), { ...schedule, paused });
}

function Next({ of, now }) {
  const [ticks, setTicks] = useState([]);
  if (!of.next_at_ms) return html`<${State} of=${of.paused ? "paused" : "never"} />`;
  return html`<details onToggle=${() => get("page/ticks", { name: of.name }).then(setTicks)}>
    <summary>in ${span(of.next_at_ms - now)}</summary>
    ${ticks.map((each) => html`<div>${timestamp(each)}</div>`)}
  </details>`;
}

const Actions = ({ of: { name, paused, is_unlimited } }) =>
  html`<div class="row">
    <${Action}
      needs="enqueue"
      label="Run now"
      ask=${() => html`<p>Enqueue the task of ${name} now?</p>`}
      act=${() => runNow(name, is_unlimited)}
    />
    <${Action}
      needs="set_schedule"
      label=${paused ? "Resume" : "Pause"}
      act=${() => setPaused(name, !paused)}
    />
  </div>`;

// One mark for each of the latest runs, oldest first.
function Outcomes({ runs }) {
  if (!runs.length) return html`<span class="dim">no recorded runs</span>`;
  const failed = runs.filter((each) => FAILURES.includes(each.state)).length;
  const mark = (run) =>
    html`<i
      class=${tone(shownState(run))}
      title="${timestamp(run.tick_at_ms)}: ${tone(shownState(run))}"
      >${SYMBOLS[run.state] ?? "·"}</i
    >`;
  return html`<span class="outcomes" aria-hidden="true">${runs.toReversed().map(mark)}</span>
    <span class=${failed ? "failed" : "dim"}
      >${failed || "none"} of ${pluralize(runs.length, "run")} failed</span
    >`;
}

// Each schedule needs a request of its own, so only the rows on the screen make one.
function LatestOutcomes({ name, onCoverage }) {
  const box = useRef();
  const [isVisible, setVisible] = useState(false);
  const last = useRef();
  useEffect(() => {
    const observer = new IntersectionObserver(
      (entries) => setVisible(entries.at(-1).isIntersecting),
      { rootMargin: "200px" },
    );
    observer.observe(box.current);
    return () => observer.disconnect();
  }, []);
  const { value, error } = useRead(
    async () => (isVisible ? get(`${pathOf(name)}/runs`) : null),
    isVisible,
    { everyMs: 10000 },
  );
  last.current = value ?? last.current;
  useEffect(() => void (value && onCoverage(value.coverage)), [value?.coverage.notice]);
  return html`<a ref=${box} class="plain" href=${link("schedule", { name })}>
    ${last.current && !error ? html`<${Outcomes} runs=${last.current.runs} />` : html`<span class="dim">${error ? "unavailable" : "…"}</span>`}
  </a>`;
}

// The node filters and pages the schedules. The last page stays visible until the next has arrived.
function useSchedulePage(query) {
  const [chosen, setChosen] = useState({
    text: query.text ?? "",
    page: Math.max(parseInt(query.page) || 0, 0),
  });
  const [wanted, setWanted] = useState(chosen);
  useEffect(() => {
    const timer = setTimeout(setWanted, chosen.text === wanted.text ? 0 : TYPING_MS, chosen);
    return () => clearTimeout(timer);
  }, [chosen]);
  // Following a link would reload the view, and lose the focus.
  const choose = (choice) => {
    history.replaceState(null, "", link("schedules", choice));
    setChosen(choice);
  };
  const read = useRead(() => readPage(wanted), JSON.stringify(wanted), { isCostly: true });
  const last = useRef({});
  last.current = { ...last.current, ...read };
  return { found: last.current, text: chosen.text, choose };
}

export function Schedules({ live, query }) {
  const { found, text, choose } = useSchedulePage(query);
  const [coverage, setCoverage] = useState();
  const title = (each) =>
    html`<a href=${link("schedule", { name: each.name })}>${each.name}</a>
      <div class="dim">${when(each)}</div>`;
  const lastRun = (each) =>
    each.last_task &&
    html`<a href=${link("task", { id: each.last_task })}>${timestamp(each.last_tick_at_ms)}</a>`;
  const columns = [
    ["Schedule", title, "text"],
    ["Call", (each) => shortCall(each.call), "text"],
    ["Queue", (each) => each.queue, "wide"],
    [
      "Last 20 outcomes",
      ({ name }) => html`<${LatestOutcomes} name=${name} onCoverage=${setCoverage} />`,
      "full",
    ],
    ["Last run", lastRun, "wide"],
    ["Next runs", (each) => html`<${Next} of=${each} now=${live.now} />`, "nowrap"],
    ["Actions", (each) => html`<${Actions} of=${each} />`, "number actions"],
  ];
  return html`<h1>Schedules</h1>
    <${Notice} coverage=${coverage} />
    ${renderResult(
      found,
      ({ schedules, ...counts }) =>
        html`<${Pager} label="Schedules" ...${counts} text=${text} onChange=${choose} />
          ${(counts.matches > 0 || !counts.total) && html`<${Table} label="Schedules" isStacked isWhole columns=${columns} rows=${schedules} keyOf=${(each) => each.name} empty="No schedules." />`}`,
    )}`;
}

export function Schedule({ live, query: { name } }) {
  const status = useRead(async () => {
    const [schedule] = (await readPage({ name })).schedules;
    if (!schedule) throw Error(`There is no schedule ${name}.`);
    return schedule;
  });
  const latest = useRead(() => get(`${pathOf(name)}/runs`));
  const details = (each) => ({
    Call: each.call,
    When: when(each),
    Queue: html`<${QueueLink} queue=${each.queue} />`,
    "Next runs": html`<${Next} of=${each} now=${live.now} />`,
    Runs: number(each.runs),
    "Skipped ticks": each.skipped > 0 && number(each.skipped),
  });
  const columns = [
    [
      "Tick",
      (each) =>
        html`<a href=${link("task", { id: each.task_id })}>${timestamp(each.tick_at_ms)}</a>`,
      "nowrap",
    ],
    ["State", (each) => html`<${State} of=${shownState(each)} />`],
    [
      "Finished after",
      (each) => each.finished_at_ms && span(each.finished_at_ms - each.tick_at_ms),
      "number wide",
    ],
    ["Error", (each) => firstLine(each.error), "text"],
  ];
  return html`<div class="row head">
      <h1>${name}</h1>
      ${status.value && html`<${Actions} of=${status.value} />`}
    </div>
    ${renderResult(status, (each) => html`<${Details} of=${details(each)} />`)}
    <h2>Latest runs</h2>
    ${renderResult(
      latest,
      ({ runs }) =>
        html`${runs.length > 0 && html`<${Outcomes} runs=${runs} />`}
          <${Table}
            label="Latest runs"
            isWhole
            isStacked
            columns=${columns}
            rows=${runs}
            keyOf=${(each) => each.task_id}
            empty="No recorded runs."
          />`,
    )}`;
}
