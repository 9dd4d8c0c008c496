// The table of task names. The node sorts it, because it returns only the first 1,000 names.
import { html } from "./components.js";
import { link, nameOf, number, percent, span } from "./format.js";
import { Paged } from "./paging.js";

const DEFAULT_SORT = "failures";
const CHANGE_MIN = 1.2; // Percentiles are accurate to 5%, so a smaller factor may be rounding.

function perMinute({ runs }, { from_ms, until_ms }) {
  const rate = runs / (Math.max(until_ms - from_ms, 60e3) / 60e3);
  return runs && rate < 0.1 ? "<0.1" : number(rate);
}

const durations = (label, field) =>
  ["p50", "p95", "p99"].map((p) => [
    `${field}_${p}`,
    [`${label} ${p}`, (each) => (each[field] ? span(each[field][p]) : "–")],
  ]);

// The heading of each column, and its value for the attempts of a period.
const VALUES = {
  attempts: ["Attempts", (each) => number(each.runs)],
  per_minute: ["Per minute", perMinute],
  failures: ["Failures", (each) => number(each.failures)],
  ratio: ["Ratio", (each) => (each.runs ? percent(each.failures / each.runs) : "–")],
  ...Object.fromEntries([...durations("Wait", "wait"), ...durations("Run", "run")]),
};
const HEADINGS = {
  name: "Task",
  change: "Run time change",
  ...Object.fromEntries(Object.entries(VALUES).map(([sort, [heading]]) => [sort, heading])),
};

// Return the order that a URL's parameters select, as the parameters of the HTTP API.
export const orderOf = ({ sort, reverse }) => ({
  sort: Object.hasOwn(HEADINGS, sort) ? sort : "",
  reverse: reverse === "true",
});

function Change({ of: { run_change: factor, previous } }) {
  if (factor == null) return html`<span class="dim">${previous?.runs === 0 ? "new" : "–"}</span>`;
  if (factor >= 2) return html`<b class="failed">${number(factor)}× slower</b>`;
  if (factor >= CHANGE_MIN) return `${number(factor)}× slower`;
  const text = factor <= 1 / CHANGE_MIN ? `${number(1 / Math.max(factor, 1e-6))}× faster` : "same";
  return html`<span class="dim">${text}</span>`;
}

// `query` includes the order of `found`, and `onSort` receives the query with another one.
export function NameTable({ found, query, onSort }) {
  const current = query.sort || DEFAULT_SORT;
  const direction = (current === "name") === !query.reverse ? "ascending" : "descending";
  const sortedBy = (sort) => ({ ...query, sort, reverse: sort === current && !query.reverse });
  const kind = (sort) => (sort === "name" ? "text" : `number labelled nowrap ${sort}`);
  const heading = ([sort, label]) => {
    const onClick = (event) => {
      if (event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      onSort(sortedBy(sort));
    };
    const arrow = sort === current && (direction === "ascending" ? " ▲" : " ▼");
    return html`<th scope="col" class=${kind(sort)} aria-sort=${arrow ? direction : null}>
      <a href=${link("statistics", sortedBy(sort))} onClick=${onClick}
        >${label}<span aria-hidden="true">${arrow}</span></a
      >
    </th>`;
  };
  const content = (sort, row) => {
    const { name, previous } = row;
    if (sort === "change") return html`<${Change} of=${row} />`;
    if (sort === "name")
      return name
        ? html`<a href=${link("statistics", { ...query, name })}>${name}</a>`
        : nameOf(name);
    const value = VALUES[sort][1];
    const errors = link("errors", { span: query.span ?? "hour", queue: query.queue, name });
    const [now, before] = [value(row, found), previous?.runs && value(previous, found.previous)];
    return html`${sort === "ratio" && row.failures ? html`<a class="failed" href=${errors}>${now}</a>` : now}
    ${before && before !== now ? html` <small class="dim">was ${before}</small>` : null}`;
  };
  const columns = Object.entries(HEADINGS);
  const cells = (row) =>
    columns.map(
      ([sort, label]) =>
        html`<td class=${kind(sort)} data-label=${label}>${content(sort, row)}</td>`,
    );
  const table = (rows) =>
    html`<div class="table stacked" role="region" aria-label="Task names" tabindex="0">
      <table>
        <thead>
          <tr>
            ${columns.map(heading)}
          </tr>
        </thead>
        <tbody>
          ${rows.map(
            (row) =>
              html`<tr key=${row.name}>
                ${cells(row)}
              </tr>`,
          )}
        </tbody>
      </table>
    </div>`;
  // A narrow screen shows no headings, so it has controls for the order.
  return html`<div class="statistics">
    <div class="row order">
      <select
        aria-label="Sort by"
        value=${current}
        onChange=${({ target }) => onSort(sortedBy(target.value))}
      >
        ${columns.map(([sort, label]) => html`<option value=${sort}>By ${label.toLowerCase()}</option>`)}
      </select>
      <button onClick=${() => onSort(sortedBy(current))}>Reverse</button>
      <span class="dim">${direction}</span>
    </div>
    <${Paged}
      label="Task names"
      rows=${found.names}
      order=${`${current} ${direction}`}
      show=${table}
    />
  </div>`;
}
