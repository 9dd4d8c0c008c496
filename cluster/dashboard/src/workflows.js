// The list of workflows, and the graph of one.
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { get, useRead } from "./api.js";
import { useCall } from "./calls.js";
import { Counts, html, renderResult, State, Table, TaskLink, tone } from "./components.js";
import { link, nameOf, number, pluralize, sum, timestamp } from "./format.js";
import { baseOf, GroupChoice, hasGroups, readTask } from "./groups.js";
import { shownCounts, shownState } from "./waiting.js";
import { BOX, layOut } from "./workflow-layout.js";

const ROWS = 50;
const BY_URGENCY = [
  "dead",
  "failed",
  "retrying",
  "expired",
  "leased",
  "ready",
  "waiting",
  "scheduled",
  "blocked",
  "cancelled",
  "unknown",
  "done",
];
const urgency = (task) => BY_URGENCY.indexOf(tone(shownState(task)));
const inOrder = (counts) =>
  Object.fromEntries(BY_URGENCY.filter((each) => counts[each]).map((each) => [each, counts[each]]));

function countsOf(tasks) {
  const counts = {};
  for (const state of tasks.map(shownState)) counts[tone(state)] = (counts[tone(state)] ?? 0) + 1;
  return inOrder(counts);
}

function titleOf(tasks) {
  const { name } = tasks[0];
  if (tasks.some((each) => each.name !== name)) return pluralize(tasks.length, "task");
  return tasks.length > 1 ? `${number(tasks.length)} × ${nameOf(name)}` : nameOf(name);
}

const WorkflowLink = ({ of }) =>
  html`<a href=${link("workflow", { id: of.id })}>${useCall(of) || nameOf(of.name)}</a>`;

export function Workflows({ query: { before, group } }) {
  const found = useRead(() => get(`${baseOf(group)}v1/workflows`, { before }), "", {
    isCostly: true,
  });
  const columns = [
    ["First task", (each) => html`<${WorkflowLink} of=${each} />`, "text"],
    ["States", (each) => html`<${Counts} of=${inOrder(shownCounts(each.counts, each.waiting))} />`],
    ["Tasks", (each) => number(sum(Object.values(each.counts))), "number wide"],
    ["Started", (each) => timestamp(each.created_at_ms), "number nowrap dim"],
  ];
  const title = html`<h1>Workflows</h1>`;
  return html`${hasGroups() ? html`<div class="row head">${title}<${GroupChoice} view="workflows" query=${{ group }} /></div>` : title}
  ${renderResult(
    found,
    ({ workflows, next_before }) =>
      html`<${Table}
          label="Workflows"
          isWhole
          isStacked
          columns=${columns}
          rows=${workflows}
          keyOf=${(each) => each.sequence}
          empty="No workflows. Tasks form one if they depend on each other or start each other."
        />
        <div class="row">
          ${before && html`<a href=${link("workflows", { group })}>Newest</a>`}
          ${next_before && html`<a href=${link("workflows", { before: next_before, group })}>Older</a>`}
        </div>`,
  )}`;
}

function Box({ at: { left, top }, tasks, isCurrent, onOpen }) {
  const counts = Object.entries(countsOf(tasks));
  const [[state]] = counts;
  const states =
    tasks.length > 1
      ? counts.map(([each, count]) => `${number(count)}\u00a0${each}`).join(", ")
      : state;
  const title = useCall(tasks.length > 1 ? {} : tasks[0]) || titleOf(tasks);
  const shared = {
    style: {
      left: `${left}px`,
      top: `${top}px`,
      width: `${BOX.width}px`,
      height: `${BOX.height}px`,
    },
    title: `${title}: ${states}`,
    "aria-current": isCurrent,
  };
  const content = html`<b>${title}</b><small>${states}</small>`;
  return tasks.length > 1
    ? html`<button class="box folded ${state}" ...${shared} onClick=${onOpen}>${content}</button>`
    : html`<a class="box ${state}" ...${shared} href=${link("task", { id: tasks[0].id })}
        >${content}</a
      >`;
}

// The tasks of a folded box, with those that need attention first.
function Group({ tasks, onClose }) {
  const [count, setCount] = useState(ROWS);
  const dialog = useRef();
  useLayoutEffect(() => dialog.current.showModal(), []);
  const rows = tasks.toSorted((a, b) => urgency(a) - urgency(b)).slice(0, count);
  const columns = [
    [
      "Task",
      (each) =>
        html`<${TaskLink} of=${each} />
          <div class="dim">${each.id}</div>`,
      "text",
    ],
    ["State", (each) => html`<${State} of=${shownState(each)} />`],
  ];
  return html`<dialog ref=${dialog} aria-label=${titleOf(tasks)} onClose=${onClose}>
    <div class="row head">
      <h2>${titleOf(tasks)}</h2>
      <button onClick=${() => dialog.current.close()}>Close</button>
    </div>
    <${Counts} of=${countsOf(tasks)} />
    <${Table}
      label="Tasks of the group"
      isWhole
      columns=${columns}
      rows=${rows}
      keyOf=${(each) => each.sequence}
    />
    ${count < tasks.length && html`<button onClick=${() => setCount(count + ROWS)}>Show more</button>`}
  </dialog>`;
}

function Drawing({ tasks, current }) {
  const shape = tasks.map((each) => `${each.sequence}:${each.parents.length}`).join();
  const { width, height, boxes, edges } = useMemo(() => layOut(tasks), [shape]);
  const bySequence = new Map(tasks.map((each) => [each.sequence, each]));
  const groups = boxes.map((box) => box.sequences.map((each) => bySequence.get(each)));
  const [opened, setOpened] = useState(null);
  const openGroup = groups.find((group) => group.includes(bySequence.get(opened)));
  const frame = useRef();
  useLayoutEffect(() => {
    frame.current.scrollLeft = (frame.current.scrollWidth - frame.current.clientWidth) / 2;
  }, []);
  return html`<div class="card graph" ref=${frame} role="region" aria-label="Graph" tabindex="0">
      <div style=${{ width: `${width}px`, height: `${height}px` }}>
        <svg width=${width} height=${height} aria-hidden="true">
          ${edges.map((each) => html`<path d=${each} />`)}
        </svg>
        ${groups.map(
          (group, n) =>
            html`<${Box}
              key=${group[0].sequence}
              at=${boxes[n]}
              tasks=${group}
              isCurrent=${group.some((each) => each.id === current)}
              onOpen=${() => setOpened(group[0].sequence)}
            />`,
        )}
      </div>
    </div>
    ${openGroup && html`<${Group} tasks=${openGroup} onClose=${() => setOpened(null)} />`}`;
}

// A task that depends on others is drawn below those, and any other below the task that started it.
const belowStarter = (task) =>
  task.started_by && !task.parents.length ? { ...task, parents: [task.started_by] } : task;

export function Workflow({ query: { id } }) {
  const found = useRead(() => readTask(id, (path) => get(`${path}/workflow`)), "", {
    everyMs: 2000,
    isCostly: true,
  });
  const all = found.value?.tasks ?? [];
  const show = ({ tasks, has_more }) =>
    tasks.length
      ? html`${has_more && html`<p class="finding warning">Only the first ${number(tasks.length)} tasks are drawn.</p>`}
          <${Drawing} tasks=${tasks.map(belowStarter)} current=${id !== tasks[0].id && id} />
          <p class="dim hint">
            A task is below those that it depends on, or the one that started it. Select a stack to
            list its tasks.
          </p>`
      : html`<p class="card dim">This task has no workflow, or its records have been removed.</p>`;
  return html`<div class="row head">
      <h1>Workflow${all.length > 0 && ` of ${nameOf(all[0].name)}`}</h1>
      <${Counts} of=${countsOf(all)} />
    </div>
    ${renderResult(found, show)}`;
}
