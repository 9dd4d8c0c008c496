// Shows a long list one page at a time, with a filter that covers all of its pages.
import { useLayoutEffect, useState } from "preact/hooks";
import { number } from "./format.js";
import { html } from "./html.js";

export const PAGE_ROWS = 100;
const FILTERED_FROM_ROWS = 20;

// The filter and the page buttons of a list with `total` rows, of which `matches` pass the filter.
// `onChange` receives the new `{ text, page }`. A short list has no controls.
export function Pager({ label, text, page, matches, total, onChange }) {
  if (total < FILTERED_FROM_ROWS && !text) return null;
  const [first, end] = [page * PAGE_ROWS, Math.min((page + 1) * PAGE_ROWS, matches)];
  // A `disabled` button would lose the focus on the first or last page.
  const turn = (name, to, isPossible) =>
    html`<button
      aria-disabled=${!isPossible}
      onClick=${() => isPossible && onChange({ text, page: to })}
    >
      ${name}
    </button>`;
  return html`<div class="row pager" role="group" aria-label="Pages of ${label}">
    <input
      type="search"
      maxlength="256"
      placeholder="Filter"
      aria-label="Filter ${label}"
      value=${text}
      onInput=${({ target }) => onChange({ text: target.value, page: 0 })}
    />
    <span class="dim"
      >${matches ? `${number(first + 1)}–${number(end)} of ${number(matches)}` : "No matches"}</span
    >
    ${
      matches > PAGE_ROWS &&
      html`<span class="row"
        >${turn("Previous", page - 1, page > 0)}${turn("Next", page + 1, end < matches)}</span
      >`
    }
  </div>`;
}

const stringsOf = (row) => Object.values(row).filter((value) => typeof value === "string");

// Render one page of `rows` through `show`. Each word of the filter must occur in one of a row's
// `textsOf`, which are its string fields by default. A new `order` returns to the first page.
export function Paged({ label, rows, textsOf = stringsOf, order, show }) {
  const [{ text, page: wanted }, setChosen] = useState({ text: "", page: 0 });
  useLayoutEffect(() => void (wanted && setChosen({ text, page: 0 })), [order]);
  const words = text.toLowerCase().match(/\S+/g);
  const hasWords = (row) => {
    const texts = textsOf(row).join(" ").toLowerCase();
    return words.every((word) => texts.includes(word));
  };
  const matching = words ? rows.filter(hasWords) : rows;
  const page = Math.min(wanted, Math.floor(Math.max(matching.length - 1, 0) / PAGE_ROWS));
  return html`<${Pager}
      label=${label}
      text=${text}
      page=${page}
      matches=${matching.length}
      total=${rows.length}
      onChange=${setChosen}
    />
    ${matching.length > 0 && show(matching.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS))}`;
}
