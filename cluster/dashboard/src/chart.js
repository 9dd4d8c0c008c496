// A chart over time, drawn by uPlot. Its legend shows the values under the pointer.
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { html } from "./components.js";
import { localTime, number, timestamp } from "./format.js";

const HEIGHT = 150;
const FONT = "12px system-ui, sans-serif";
const HALF_TIME_LABEL = 30; // A label is centered on its tick, which may be at the very end.
const DAY_SECONDS = 86400;
const WHOLE_STEPS = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9].flatMap((n) =>
  [1, 2, 5].map((x) => x * 10 ** n),
);
const DURATION_STEPS = [
  ...WHOLE_STEPS.filter((ms) => ms < 30e3),
  ...[0.5, 1, 2, 5, 10, 30].map((minutes) => minutes * 60e3),
  ...[1, 2, 6, 12].map((hours) => hours * 3600e3),
  ...WHOLE_STEPS.map((days) => days * 86400e3),
];
export const STEPS = { whole: WHOLE_STEPS, duration: DURATION_STEPS };

const color = (name) => () => getComputedStyle(document.body).getPropertyValue(`--${name}`);
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 2 })
  .format;

function clockTimes(_plot, ticks, _axis, _space, stepSeconds) {
  return ticks.map((each) => {
    const date = new Date(each * 1000);
    if (stepSeconds >= DAY_SECONDS)
      return date.toLocaleDateString("en", { month: "short", day: "numeric" });
    return localTime(date).slice(11, stepSeconds < 60 ? 19 : 16);
  });
}

function options({ lines, format, steps, isBars, top }, onHover) {
  const grid = { stroke: color("line"), width: 1 };
  const axis = { stroke: color("dim"), font: FONT, grid, ticks: { ...grid, size: 4 }, gap: 3 };
  const bars = (tone) => ({
    paths: uPlot.paths.bars({ size: [0.8, 24] }),
    fill: color(tone),
    width: 0,
    points: { show: false },
  });
  // A value without neighbors has no line, so it is drawn as a point.
  const isolated = (plot, n) =>
    plot.data[n].flatMap((value, i, all) =>
      value != null && all[i - 1] == null && all[i + 1] == null ? [i] : [],
    );
  const line = (tone) => ({
    width: 1.5,
    points: { show: false, filter: isolated, size: 5, fill: color(tone) },
  });
  return {
    width: 300,
    height: HEIGHT,
    padding: [8, HALF_TIME_LABEL, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, ...(isBars && { points: { show: false } }) },
    scales: { y: { range: (_plot, _min, max) => [0, top ?? Math.max(1.1 * max, 1)] } },
    axes: [
      { ...axis, size: 24, space: 72, values: clockTimes },
      {
        ...axis,
        size: 54,
        space: 26,
        incrs: steps,
        values: (_plot, ticks) => ticks.map((each) => (format ?? compact)(each)),
      },
    ],
    series: [
      {},
      ...lines.map(({ tone }) => ({ stroke: color(tone), ...(isBars ? bars : line)(tone) })),
    ],
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx)] },
  };
}

// `at` has the times in seconds. A line is `{ label, tone, values, overall }`, where null is a gap.
// Without a pointer, the legend shows `overall` with the `caption`, or else the latest values.
// `step` is the period that one value covers, such as "minute", if the legend should name it.
export function Chart(props) {
  const { title, at, lines, caption, step, format = number } = props;
  const [hovered, setHovered] = useState(null);
  const box = useRef();
  const plot = useRef();
  const data = [at, ...lines.map((each) => each.values)];
  useLayoutEffect(() => {
    const chart = (plot.current = new uPlot(options(props, setHovered), data, box.current));
    const resize = new ResizeObserver(([{ contentRect }]) =>
      chart.setSize({ width: contentRect.width, height: HEIGHT }),
    );
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    resize.observe(box.current);
    scheme.onchange = () => chart.redraw();
    return () => {
      scheme.onchange = null;
      resize.disconnect();
      chart.destroy();
    };
  }, []);
  useLayoutEffect(() => plot.current.setData(data), [at]);
  const shown = hovered ?? lines[0].values.findLastIndex((each) => each != null);
  const isOverall = hovered == null && caption;
  const period = isOverall ? caption : step && `${hovered == null ? "Latest" : "This"} ${step}`;
  const entry = ({ label, tone, values, overall }) => {
    const value = isOverall ? overall : values[shown];
    return html`<span class="key ${tone}"
      >${label} <b>${value == null ? "–" : format(value)}</b></span
    >`;
  };
  return html`<figure class="card" aria-label=${title}>
    <figcaption class="row">
      <b>${title}</b
      ><small class="dim">${!isOverall && at[shown] && timestamp(at[shown] * 1000)}</small>
    </figcaption>
    <div class="plot" ref=${box}></div>
    <div class="row legend">
      ${period && html`<span class="dim">${period}:</span>`}${lines.map(entry)}
    </div>
  </figure>`;
}
