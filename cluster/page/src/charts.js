// Charts of the queue depths and rates that the node has sampled, for one queue or for all.
import { useMemo } from "preact/hooks";
import { get, useRead } from "./api.js";
import { Chart, STEPS } from "./chart.js";
import { html, renderResult, SpanChoice } from "./components.js";
import { baseOf, GroupChoice } from "./groups.js";

const GAP_SECONDS = 90;
const TONES = { enqueued: "link", done: "good", ready: "link", leased: "warn", dead: "bad" };

// Interrupt the lines where the node was not running.
function withGaps(series) {
  const isAfterGap = (n) => series.at[n] - series.at[n - 1] > GAP_SECONDS;
  const column = (name, filler) =>
    series[name].flatMap((value, n) => (isAfterGap(n) ? [filler(value), value] : [value]));
  const lines = Object.keys(TONES).map((name) => [name, column(name, () => null)]);
  return { at: column("at", (at) => at - 1), ...Object.fromEntries(lines) };
}

function QueueCharts({ series }) {
  const found = useMemo(() => withGaps(series), [series]);
  const chart = (title, names, steps) =>
    html`<${Chart}
      title=${title}
      at=${found.at}
      steps=${steps}
      lines=${names.map((label) => ({ label, tone: TONES[label], values: found[label] }))}
    />`;
  return html`${series.has_gaps && html`<p class="dim">These charts are incomplete: the node records only the 50 queues with the most tasks, and shows zero for the others.</p>`}
    <div class="charts">
      ${chart("Tasks per second", ["enqueued", "done"])}
      ${chart("Ready and leased", ["ready", "leased"], STEPS.whole)}
      ${chart("Dead tasks", ["dead"], STEPS.whole)}
    </div>`;
}

export function Charts({ view, query: { queue, span, group } }) {
  const found = useRead(() => get(`${baseOf(group)}page/curves`, { queue, span }), "", {
    everyMs: span ? 30000 : 5000,
  });
  return html`<div class="row head">
      <h2>Charts</h2>
      <${GroupChoice} view=${view} query=${{ queue, span, group }} />
      <${SpanChoice}
        view=${view}
        query=${{ queue, span, group }}
        labels=${{ "": "10 minutes", "6h": "6 hours" }}
      />
    </div>
    ${renderResult(found, (series) => html`<${QueueCharts} series=${series} />`)}`;
}
