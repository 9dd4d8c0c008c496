// The timeline of a task: its attempts, steps, waits and children as bars on one axis. The node
// supplies the rows, their groups and their positions; see presentation/timeline_layout.py.
import { useState } from "preact/hooks";
import { Counts, html, State, TaskLink, tone } from "./components.js";
import { firstLine, number, percent, span, sum, timestamp, withoutCiphertext } from "./format.js";
import { inOrder, isFailure, valueCell } from "./task-steps.js";
import { Traceback } from "./traceback.js";
import { shownState } from "./waiting.js";

const ROWS_PER_CLICK = 100;
const TICK_SHARE_MIN = 0.11;
const LABEL_SHARE = 0.09;
const TICK_STEPS_MS = [
  ...[1, 10, 100].flatMap((unit) => [unit, 2 * unit, 5 * unit]),
  ...[1e3, 60e3].flatMap((unit) => [1, 2, 5, 10, 20, 30].map((count) => count * unit)),
  ...[1, 2, 6, 12, 24, 48, 120, 240, 720, 2400].map((hours) => hours * 3600e3),
];
const LABELS = {
  signal: "waiting for a signal",
  join: "waiting for tasks",
  code: "waiting for newer code",
  sleep: "sleeping",
  unknown: "not recorded",
};
const TOO_OLD = "The nodes of this group are too old to record when steps and waits begin.";

const labelOf = (kind) => LABELS[kind] ?? kind;
// The record is parsed so that numbers such as 1.0 keep their spelling.
const share = (position) => Number(position.rawJSON ?? position);
const extent = ({ left, right }) => ({
  left: `${100 * share(left)}%`,
  width: `${100 * (share(right) - share(left))}%`,
});
const precise = (ms) => timestamp(ms).replace("\u00a0", `.${String(ms % 1000).padStart(3, 0)}$&`);
const duration = (row) => (row.duration_ms === null ? "" : span(row.duration_ms));

// Return the style of a bar. Each has a pattern of its own, so that colour is not needed.
function lookOf({ kind, outcome, counts }) {
  const isBad = (state) => /^(failed|crashed|lease ran out|dead|expired)/.test(state);
  if (kind === "group") return Object.keys(counts).some(isBad) ? "group mixed" : "group";
  if (isBad(outcome)) return "failure";
  if (outcome.startsWith("cancelled")) return "stopped";
  if (kind === "child")
    return (
      { done: "success", leased: "work", retrying: "retry", waiting: "suspended" }[outcome] ??
      "idle"
    );
  if (kind === "running" || kind === "attempt" || kind === "step") return "work";
  if (["sleep", "signal", "join", "code"].includes(kind)) return `suspended ${kind}`;
  return { backoff: "retry", dead: "stopped", unknown: "unrecorded" }[kind] ?? "idle";
}

function Bar({ of }) {
  const shape = of.began_at_ms === null ? "point" : of.ended_at_ms === null ? "open" : "";
  const title = `${of.name || labelOf(of.kind)} ${duration(of)}`;
  return html`<i class="bar ${lookOf(of)} ${shape}" style=${extent(of)} title=${title} />`;
}

// Return round offsets into each part of the axis that is drawn to scale.
function ticksOf(axis) {
  const scaled = axis.filter((part) => !part.is_shortened);
  const width = (part) => share(part.right) - share(part.left);
  const length = (part) => part.ended_at_ms - part.began_at_ms;
  const perMs = sum(scaled.map(width)) / sum(scaled.map(length));
  const step = TICK_STEPS_MS.find((ms) => ms * perMs >= TICK_SHARE_MIN);
  return scaled.flatMap((part) => {
    const ticks = [];
    for (let ms = part === axis[0] ? 0 : step; ms < length(part); ms += step) {
      const at = share(part.left) + ms * perMs;
      const text = ms ? `${part === axis[0] ? "" : "+"}${span(ms)}` : "0";
      ticks.push({ at, text: share(part.right) - at >= LABEL_SHARE ? text : "" });
    }
    return ticks;
  });
}

// Draw the grid and the shortened parts as one background, which costs nothing per row.
function backgroundOf(axis, ticks) {
  const band = (colour, from, to) =>
    `linear-gradient(90deg, transparent ${from}, ${colour} 0 ${to}, transparent 0)`;
  const [left, right] = ["left", "right"].map((edge) => (part) => `${100 * share(part[edge])}%`);
  const shortened = axis.filter((part) => part.is_shortened).slice(0, 20);
  return [
    ...ticks.map(({ at }) => band("var(--grid)", `${100 * at}%`, `calc(${100 * at}% + 1px)`)),
    ...shortened.map((part) => band("var(--gap)", left(part), right(part))),
  ].join();
}

function Axis({ axis, ticks }) {
  const isWide = (part) => part.is_shortened && share(part.right) - share(part.left) >= LABEL_SHARE;
  return html`<div class="axis" aria-hidden="true">
    ${ticks.map(({ at, text }) => html`<span style=${{ left: `${100 * at}%` }}>${text}</span>`)}
    ${axis.filter(isWide).map((part) => html`<b style=${extent(part)}>${span(part.ended_at_ms - part.began_at_ms)}</b>`)}
  </div>`;
}

function Totals({ totals, phases }) {
  // One kind can have several styles: the time of a failed attempt also counts as running.
  const looksOf = (kind) => [...new Set(phases.filter((phase) => phase.kind === kind).map(lookOf))];
  const whole = sum(Object.values(totals));
  return html`<ul class="totals" aria-label="Time by activity">
    ${Object.entries(totals)
      .filter(([, ms]) => ms > 0)
      .map(
        ([kind, ms]) =>
          html`<li>
            ${looksOf(kind).map((look) => html`<i class="bar ${look}" />`)}${labelOf(kind)}
            <b>${span(ms)}</b>
            <span class="dim">${percent(ms / whole)}</span>
          </li>`,
      )}
  </ul>`;
}

// Return the records behind a row. A row has at most one of them.
const recordsOf = (row, { attempts, steps }) => ({
  attempt: attempts[row.attempt],
  step: steps?.steps[row.step],
  failure: steps?.failures[row.failure],
});

function Outcome({ row, record }) {
  const { attempt, step, failure } = recordsOf(row, record);
  if (row.kind === "group") return html`<${Counts} of=${row.counts} />`;
  if (row.kind === "child") return html`<${State} of=${row.outcome} />`;
  const error = (attempt ?? failure)?.error;
  const winner = row.task && (record.byId.get(row.task) ?? { id: row.task });
  // The value of a step that has started children is only their ids.
  const isSpawn = step && record.spawns.has(step.name) && Array.isArray(step.value?.[0]);
  let value = step && !isSpawn && valueCell(step, { isBrief: true });
  if (error) value = html`<code>${firstLine(withoutCiphertext(error))}</code>`;
  if (winner) value = html`<${TaskLink} of=${winner} />`;
  const look = lookOf(row) === "failure" ? "failed" : attempt ? tone(row.outcome) : "dim";
  const kind = row.name && row.kind === "backoff" ? "backoff" : "";
  return html`<span class=${look}>${row.outcome || kind}</span> ${value}`;
}

function Detail({ row, record }) {
  const { attempt, step, failure } = recordsOf(row, record);
  const until = row.ended_at_ms === null ? "now" : precise(row.ended_at_ms);
  const from = row.began_at_ms === null ? "an unknown time" : precise(row.began_at_ms);
  const error = (attempt ?? failure)?.error;
  return html`<tr class="detail">
    <td colspan="4">
      <div class="dim">From ${from} until ${until}</div>
      ${step && !row.task && valueCell(step)} ${error && html`<${Traceback} text=${error} />`}
      ${attempt?.log && html`<pre aria-label="Log">${withoutCiphertext(attempt.log)}</pre>`}
    </td>
  </tr>`;
}

function titleOf(row, record) {
  const { attempt } = recordsOf(row, record);
  if (row.kind === "group") return `${number(sum(Object.values(row.counts)))} × ${row.name}`;
  if (attempt?.worker) return html`${row.name}<span class="dim"> on ${attempt.worker}</span>`;
  return row.name || labelOf(row.kind);
}

function Row({ row, record, depth, isOpen, onToggle }) {
  const isMinor = !row.name || row.kind === "backoff";
  const name =
    row.kind === "child"
      ? html`<${TaskLink} of=${record.byId.get(row.task)} />`
      : html`<button aria-expanded=${isOpen} onClick=${onToggle}>${titleOf(row, record)}</button>`;
  return html`<tr class=${isMinor ? "minor" : null} style=${{ "--depth": depth }}>
      <th scope="row" title=${row.name}>${name}</th>
      <td class="took">${duration(row)}</td>
      <td class="track">
        <div><${Bar} of=${row} /></div>
      </td>
      <td class="outcome"><${Outcome} row=${row} record=${record} /></td>
    </tr>
    ${isOpen && row.kind !== "group" && html`<${Detail} row=${row} record=${record} />`}`;
}

// Give each row a key that stays the same while the task proceeds.
function keysOf(rows) {
  const seen = new Map();
  return rows.map((row) => {
    const start = row.kind === "child" ? row.task : (row.began_at_ms ?? row.ended_at_ms);
    const key = `${row.kind} ${row.kind === "group" ? "" : row.name} ${start}`;
    seen.set(key, (seen.get(key) ?? 0) + 1);
    return `${key} ${seen.get(key)}`;
  });
}

function Rows({ rows, record }) {
  const keys = keysOf(rows);
  const latest = record.attempts.findLastIndex((each) => each.error || each.log);
  const latestKey = keys[rows.findIndex((row) => row.attempt === latest)];
  // For each open row, how many of its members are shown. The latest error opens by itself, unless
  // the task has recovered, and a later one must not close what the user is reading.
  const [opened, setOpened] = useState({});
  const { error, log } = record.attempts[latest] ?? {};
  const isRecovered = record.task.state === "done" && record.steps && error && !log;
  if (latestKey && !isRecovered && !(latestKey in opened)) opened[latestKey] = 1;
  const show = (key, count) => setOpened({ ...opened, [key]: count });
  const render = (index, depth) =>
    html`<${Row}
      key=${keys[index]}
      row=${rows[index]}
      record=${record}
      depth=${depth}
      isOpen=${opened[keys[index]] > 0}
      onToggle=${() => show(keys[index], opened[keys[index]] ? 0 : ROWS_PER_CLICK)}
    />`;
  const shown = [];
  for (let index = 0; index < rows.length; index += 1 + rows[index].rows) {
    const [row, key] = [rows[index], keys[index]];
    const depth = row.kind === "child" || row.outcome === "children" ? 1 : 0;
    shown.push(render(index, depth));
    const count = opened[key] ?? 0;
    let hidden = 0;
    for (let member = index + 1; member <= index + row.rows; member++) {
      const isWanted = member - index <= count || rows[member].is_notable;
      if (isWanted || keys[member] === latestKey) shown.push(render(member, depth + 1));
      else hidden++;
    }
    const unlisted = sum(Object.values(row.counts)) - row.rows;
    if (count && (hidden || unlisted))
      shown.push(
        html`<tr key="${key} more" class="detail">
          <td colspan="4">
            ${hidden > 0 && html`<button onClick=${() => show(key, count + ROWS_PER_CLICK)}>Show more</button>`}
            ${" "}<span class="dim">
              ${hidden ? `${number(hidden)} are hidden.` : `${number(unlisted)} more are only counted.`}
            </span>
          </td>
        </tr>`,
      );
  }
  return shown;
}

// A group of older nodes returns no timeline, so its records are listed without bars.
function withoutBars({ attempts, steps }) {
  const blank = { began_at_ms: null, duration_ms: null, left: 0, right: 0, rows: 0, counts: {} };
  const stepRow = (record) => ({
    ...{ ...blank, kind: "step", name: record.name, ended_at_ms: record.at_ms },
    ...(isFailure(record)
      ? { outcome: "failed", failure: steps.failures.indexOf(record) }
      : { outcome: record.kind, step: steps.steps.findIndex(({ name }) => name === record.name) }),
  });
  const attemptRow = ({ number, began_at_ms, ended_at_ms, end }, attempt) => ({
    ...{ ...blank, kind: "attempt", name: `attempt ${number}`, outcome: end, attempt },
    ...{ began_at_ms, ended_at_ms, duration_ms: ended_at_ms && ended_at_ms - began_at_ms },
  });
  const rows = [...(steps ? inOrder(steps) : []).map(stepRow), ...attempts.map(attemptRow)];
  return { rows, phases: [], axis: [], totals_ms: {}, notice: TOO_OLD };
}

export function Timeline({ record }) {
  const timeline = record.timeline ?? withoutBars(record);
  const { rows, phases, axis, began_at_ms, notice } = timeline;
  const children = record.children ?? [];
  const byId = new Map(children.map((each) => [each.id, each]));
  const known = { ...record, byId, spawns: new Set(children.map((each) => each.step)) };
  const ticks = ticksOf(axis);
  const hints = [
    began_at_ms && `The axis starts at ${timestamp(began_at_ms)}.`,
    axis.some((part) => part.is_shortened) && "Shaded waits are not drawn to scale.",
    rows.some((row) => row.outcome.endsWith("(replayed)")) &&
      "A replayed failure is repeated without running its step.",
    notice,
  ];
  return html`<h2>Timeline</h2>
    <section class="card gantt ${axis.length ? "" : "barless"}" aria-label="Timeline">
      <${Totals} totals=${timeline.totals_ms} phases=${phases} />
      <table style=${{ "--lines": backgroundOf(axis, ticks) || "none" }}>
        <thead>
          <tr>
            <th scope="col">Name</th>
            <th scope="col" class="took">Duration</th>
            <th scope="col" class="track">
              <span class="unseen">Time</span><${Axis} axis=${axis} ticks=${ticks} />
            </th>
            <th scope="col" class="outcome">Outcome</th>
          </tr>
        </thead>
        <tbody>
          <tr class="whole">
            <th scope="row">${record.steps?.rounds ? "This round" : "This task"}</th>
            <td class="took">
              ${phases.length > 0 && span(sum(Object.values(timeline.totals_ms)))}
            </td>
            <td class="track"><div>${phases.map((phase) => html`<${Bar} of=${phase} />`)}</div></td>
            <td class="outcome"><${State} of=${shownState(record.task)} /></td>
          </tr>
          <${Rows} key=${record.task.id} rows=${rows} record=${known} />
        </tbody>
      </table>
      <p class="hint dim">${hints.filter(Boolean).join(" ")}</p>
    </section>`;
}
