// The Statistics view: throughput, failures and percentiles of all task names, or of one.
import { useMemo } from "preact/hooks";
import { get, useRead } from "./api.js";
import { Chart, STEPS } from "./chart.js";
import { html, renderResult, SpanChoice, Table } from "./components.js";
import { ErrorGroups } from "./errors.js";
import { link, nameOf, number, percent, span, sum } from "./format.js";
import { baseOf, GroupChoice } from "./groups.js";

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
  const caption = `last ${period}`;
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
      lines=${Object.entries(PERCENTILES).map(([p, tone]) => line(p, tone, (each) => each[field]?.[p] ?? null, only?.[field]?.[p]))}
    />`;
  return html`<div class="charts pairs">
    <${Chart}
      title="Attempts per ${found.step_ms > 60e3 ? "hour" : "minute"}"
      at=${at}
      caption=${caption}
      isBars
      steps=${STEPS.whole}
      lines=${[line("all", "link", (each) => each.runs, runs), line("failed", "bad", (each) => each.failures, failures)]}
    />
    <${Chart}
      title="Failure ratio"
      at=${at}
      caption=${caption}
      format=${percent}
      top=${1}
      isBars
      steps=${[0.25]}
      lines=${[line("failed", "bad", (each) => (each.runs ? each.failures / each.runs : null), failures / runs)]}
    />
    ${durations("Wait time", "wait")}${durations("Run time", "run")}
  </div>`;
}

function Names({ found, query }) {
  const minutes = Math.max(found.until_ms - found.from_ms, 60e3) / 60e3;
  const name = ({ name }) =>
    name ? html`<a href=${link("statistics", { ...query, name })}>${name}</a>` : nameOf(name);
  const failed = ({ name, runs, failures }) =>
    failures
      ? html`<a class="failed" href=${link("errors", { span: "hour", ...query, name })}
          >${percent(failures / runs)}</a
        >`
      : html`<span class="dim">0%</span>`;
  const perMinute = ({ runs }) => (runs / minutes < 0.1 ? "<0.1" : number(runs / minutes));
  const durations = (field) => (each) =>
    each[field]
      ? Object.keys(PERCENTILES)
          .map((p) => span(each[field][p]))
          .join(" / ")
      : "–";
  const columns = [
    ["Task", name, "text"],
    ["Attempts", (each) => number(each.runs), "number labelled"],
    ["Per minute", perMinute, "number labelled"],
    ["Failed", failed, "number labelled"],
    ["Wait p50 / p95 / p99", durations("wait"), "number labelled nowrap"],
    ["Run p50 / p95 / p99", durations("run"), "number labelled nowrap"],
  ];
  return html`<${Table}
    label="Task names"
    isStacked
    columns=${columns}
    rows=${found.names}
    keyOf=${(each) => each.name}
  />`;
}

export function Statistics({ live, query }) {
  const { name, queue } = query;
  const period = query.span in SPANS ? query.span : "hour";
  const found = useRead(
    () => get(`${baseOf(query.group)}v1/statistics`, { span: period, name, queue }),
    "",
    {
      everyMs: 10000,
      isCostly: true,
    },
  );
  const show = (value) =>
    value.names.length
      ? html`<${StatisticsCharts} found=${value} period=${period} /><${Names}
            found=${value}
            query=${query}
          />`
      : html`<p class="card dim">No attempts ended in the last ${period}.</p>`;
  return html`<div class="row head">
      <h1>${name ?? "Statistics by task name"}${queue && ` in ${queue}`}</h1>
      ${(name || queue) && html`<a href=${link("tasks", { name, queue })}>View tasks</a>`}
      <${GroupChoice} view="statistics" query=${query} />
      <${SpanChoice} view="statistics" query=${query} labels=${SPANS} />
    </div>
    ${renderResult(found, show)}
    ${
      name &&
      html`<h2>Errors</h2>
        <${ErrorGroups} query=${{ span: period, name, queue }} now=${live.now} />`
    }`;
}
