// The Statistics view: throughput, failures and percentiles of all task names, or of one.
import { useEffect, useMemo } from "preact/hooks";
import { changed, get, useRead } from "./api.js";
import { Chart, STEPS } from "./chart.js";
import { html, renderResult, SpanChoice } from "./components.js";
import { ErrorGroups } from "./errors.js";
import { link, number, percent, span, sum } from "./format.js";
import { baseOf, GroupChoice, groupName, groupsDown, groupsWith } from "./groups.js";
import { NameTable, orderOf } from "./statistics-table.js";

const SPANS = { hour: "Hour", day: "Day", week: "Week" };
const PERCENTILES = { p50: "good", p95: "link", p99: "warn" };

// Return a point for every step, because the node omits the steps without attempts.
function allSteps({ from_ms, until_ms, step_ms, points }) {
  const known = new Map(points.map((each) => [each.at_ms, each]));
  const steps = [];
  for (let at_ms = from_ms; at_ms <= until_ms; at_ms += step_ms)
    steps.push(known.get(at_ms) ?? { at_ms, runs: 0, failures: 0 });
  return { steps, at: steps.map((each) => each.at_ms / 1000) };
}

function StatisticsCharts({ found, period }) {
  const { steps, at } = useMemo(() => allSteps(found), [found]);
  const [runs, failures] = ["runs", "failures"].map((field) =>
    sum(steps.map((each) => each[field])),
  );
  const caption = `Last ${period}`;
  const step = found.step_ms > 60e3 ? "hour" : "minute";
  const line = (label, tone, value, overall) => ({
    label,
    tone,
    overall,
    values: steps.map(value),
  });
  // Percentiles of several names cannot be combined here, so their legend has the latest step.
  const only = found.names.length === 1 ? found.names[0] : null;
  const durations = (title, field) =>
    html`<${Chart}
      title=${title}
      at=${at}
      format=${span}
      steps=${STEPS.duration}
      caption=${only && caption}
      step=${step}
      lines=${Object.entries(PERCENTILES).map(([p, tone]) => line(p, tone, (each) => each[field]?.[p] ?? null, only?.[field]?.[p]))}
    />`;
  return html`<div class="charts pairs">
    <${Chart}
      title="Attempts per ${step}"
      at=${at}
      caption="Total of the last ${period}"
      step=${step}
      isBars
      steps=${STEPS.whole}
      lines=${[line("all", "link", (each) => each.runs, runs), line("failed", "bad", (each) => each.failures, failures)]}
    />
    <${Chart}
      title="Failure ratio"
      at=${at}
      caption=${caption}
      step=${step}
      format=${percent}
      top=${1}
      isBars
      steps=${[0.25]}
      lines=${[line("failed", "bad", (each) => (each.runs ? each.failures / each.runs : null), runs ? failures / runs : null)]}
    />
    ${durations("Wait time", "wait")}${durations("Run time", "run")}
  </div>`;
}

const queryInUrl = () => Object.fromEntries(new URLSearchParams(location.hash.split("?")[1]));

// Return the statistics of one group or of all, with their `order`.
async function readStatistics({ group, ...selection }, order) {
  const query = { ...selection, ...order, compare: true };
  // This route reads the names in pages, so two weeks of many names do not exceed a time limit.
  if (!group && (groupsWith(selection).length > 1 || selection.span === "week"))
    return { ...(await get("page/statistics", { ...query, down: groupsDown().join() })), order };
  const path = `${baseOf(group)}v1/statistics`;
  try {
    return { ...(await get(path, query)), order };
  } catch (error) {
    if (!+group || error.code !== "invalid_request") throw error;
    const notice = `${groupName(group)} runs an older version of raftq, which cannot sort or compare.`;
    return { ...(await get(path, selection)), order: orderOf({}), previous: { notice } };
  }
}

function Names({ found, query, period }) {
  // Following a link would reload the view, and lose the focus and the scroll position.
  const onSort = (sorted) => {
    history.replaceState(null, "", link("statistics", sorted));
    changed();
  };
  return html`<${NameTable} found=${found} query=${query} onSort=${onSort} />
    <p class="dim">
      ${found.has_more && `These are the first ${number(found.names.length)} names in this order. `}
      ${found.previous.notice || `"Was" is the ${period} before. The run time change is the larger of the changes of p50 and p95.`}
    </p>`;
}

export function Statistics({ live, query: opened }) {
  const { name, queue, group } = opened;
  const period = Object.hasOwn(SPANS, opened.span) ? opened.span : "hour";
  const found = useRead(
    () => readStatistics({ span: period, name, queue, group }, orderOf(queryInUrl())),
    "",
    { everyMs: 10000, isCostly: true },
  );
  // A link back to the URL with which the view was opened changes only the order.
  useEffect(() => {
    const hash = location.hash;
    const onHashChange = () => location.hash === hash && changed();
    addEventListener("hashchange", onHashChange);
    return () => removeEventListener("hashchange", onHashChange);
  }, []);
  const query = { ...opened, ...found.value?.order };
  const show = (value) =>
    value.names.length
      ? html`<${StatisticsCharts} found=${value} period=${period} />
          <${Names} found=${value} query=${query} period=${period} />`
      : html`<p class="card dim">No attempts ended in the last ${period}.</p>`;
  return html`<div class="row head">
      <h1>${name ?? "Statistics by task name"}${queue && ` in ${queue}`}</h1>
      ${(name || queue) && html`<a href=${link("tasks", { name, queue })}>View tasks</a>`}
      <${GroupChoice} view="statistics" query=${query} hasAll />
      <${SpanChoice} view="statistics" query=${query} labels=${SPANS} />
    </div>
    ${renderResult(found, show)}
    ${
      name &&
      html`<h2>Errors</h2>
        <${ErrorGroups} query=${{ span: period, name, queue }} now=${live.now} />`
    }`;
}
