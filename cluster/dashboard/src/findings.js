// The problems at the top of the Overview. It reports health only if every check has succeeded.
import { get, may, useRead } from "./api.js";
import { html, Notice, withCode } from "./components.js";
import { link, number, pluralize, sum } from "./format.js";
import { addRows, askGroups, coverageOf, groupsWith, hasGroups, named } from "./groups.js";
import { Paged } from "./paging.js";
import { isLate } from "./queues.js";

const RECENT_MS = 15 * 60e3;
const SHOWN = 8;
const to = (label, view, query) => html`<a href=${link(view, query)}>${label}</a>`;
const capitalized = (text) => text[0].toUpperCase() + text.slice(1);
const LINKS = {
  hanging_task: ({ task_id }) => to("View the stack", "task", { id: task_id }),
  failing_task: ({ subject, queue }) =>
    to("View errors", "errors", { name: subject, queue, span: "hour" }),
  slow_task: ({ subject, queue, group }) =>
    to("View statistics", "statistics", { name: subject, queue, group: hasGroups() && group }),
  failing_schedule: ({ subject }) => to("View runs", "schedule", { name: subject }),
  no_worker: () => to("View workers", "workers"),
  needs_code: ({ subject, queue }) =>
    to("View tasks", "tasks", { name: subject, queue, signal: "raftq.release" }),
};

function nodeProblems({ number, cluster, members }) {
  if (!cluster) return [];
  const findings = [cluster, ...Object.values(members)].flatMap((each) => each.findings);
  const advice = new Map(
    findings.filter((each) => !each.is_note).map((each) => [each.text, each.advice]),
  );
  return [...advice].map(([text, each]) => ({ text: named(number, text), advice: withCode(each) }));
}

function queueProblems({ queues, now }) {
  const dead = sum(queues.map((each) => each.counts.dead));
  const retrying = sum(queues.map((each) => each.retrying ?? 0));
  const late = queues.filter((each) => isLate(each, now)).length;
  return [
    dead && { text: pluralize(dead, "dead task"), advice: to("View dead tasks", "dead") },
    late && {
      text: `Long wait times in ${pluralize(late, "queue")}`,
      advice: to("View workers", "workers"),
    },
    retrying && {
      text: pluralize(retrying, "retrying task"),
      advice: to("View retrying tasks", "tasks", { state: "retrying" }),
      isWarning: true,
    },
  ];
}

// Failures that are too few for a finding still rule out "Healthy".
function recentFailures({ values }) {
  const recent = values.flatMap(({ points, until_ms, step_ms }) =>
    points.filter((each) => each.at_ms + step_ms > until_ms - RECENT_MS),
  );
  const [failures, runs] = ["failures", "runs"].map((field) =>
    sum(recent.map((each) => each[field])),
  );
  const text = `${number(failures)} of ${pluralize(runs, "attempt")} failed in the last 15 min`;
  return (
    failures && { text, advice: to("View errors", "errors", { span: "hour" }), isWarning: true }
  );
}

// A leader of a released version does not look for slow tasks.
const uncheckedSlowdowns = ({ group, coverage, checks_slowdowns }) =>
  coverage.is_available &&
  !checks_slowdowns && {
    text: named(group, "Slow tasks could not be checked"),
    advice: "The leader runs an older version of raftq.",
    isWarning: true,
  };

// Every group of a spread queue finds the same slowdown, which is shown once and without a group.
function findingsOf(reports) {
  const lists = reports.map(({ findings, group }) =>
    findings.map((each) => ({ ...each, group: `${group}` })),
  );
  const keyOf = (each) => (each.code === "slow_task" ? `${each.queue} ${each.subject}` : each);
  return addRows(lists, keyOf, (first) => ({ ...first, group: null }));
}

function noteLink({ code, subject, queue, task_id }) {
  if (task_id) return to("View the task", "task", { id: task_id });
  if (code === "skipping_schedule") return to("View the schedule", "schedule", { name: subject });
  return to("View the queue", "queue", { queue });
}

// What a note reports may be intended, so it does not rule out "Healthy".
const notesOf = ({ notes, group }) =>
  (notes ?? []).slice(0, SHOWN).map((note) => ({
    text: named(group, capitalized(note.text)),
    advice: noteLink(note),
    isWarning: true,
  }));

const readTokenNotes = async () => (may("list_tokens") ? (await get("page/tokens")).notes : []);

// The text may start with the id of a node, which is case-sensitive.
const tokenNote = ({ text, advice }) => ({
  text: text.replace(/^(the|further) /, capitalized),
  advice: withCode(advice),
  isWarning: true,
});

const Finding = ({ text, advice, isWarning }) =>
  html`<p class="finding ${isWarning ? "warning" : ""}"><b>${text}</b><span>${advice}</span></p>`;

export function Findings({ live }) {
  const { nodes, leader } = live.cluster;
  const getFromAll = (path) => askGroups(groupsWith(), (base) => get(base + path));
  const checks = useRead(async () => (leader ? getFromAll("v1/findings") : null), Boolean(leader), {
    everyMs: 5000,
  });
  const statistics = useRead(() => getFromAll("v1/statistics"), "", {
    everyMs: 10000,
    isCostly: true,
  });
  const tokenNotes = useRead(readTokenNotes, "", { everyMs: 5000 });
  const findings = findingsOf(checks.value?.values ?? []);
  const error = leader && (checks.error ?? statistics.error);
  const ofTasks = findings.map((each) => {
    const text = capitalized(each.text);
    return {
      text: each.group ? named(each.group, text) : text,
      advice: LINKS[each.code]?.(each) ?? withCode(each.advice),
    };
  });
  const hasFailingTask = findings.some((each) => each.code === "failing_task");
  const [first, last] = [
    [...live.groups.flatMap(nodeProblems), ...ofTasks.slice(0, SHOWN)],
    [
      ...queueProblems(live),
      !hasFailingTask && statistics.value && recentFailures(statistics.value),
      ...(checks.value?.values ?? []).map(uncheckedSlowdowns),
      error && {
        text: "Failing tasks could not be checked",
        advice: error.message,
        isWarning: true,
      },
    ].filter(Boolean),
  ];
  const render = (problems) => problems.map((each) => html`<${Finding} ...${each} />`);
  const coverage = checks.value && coverageOf(checks.value);
  const isComplete =
    !statistics.value?.failures.length && !live.groups.some((each) => each.problem);
  const summary = hasGroups()
    ? pluralize(groupsWith().length, "group")
    : `${pluralize(nodes.length, "node")}, leader ${leader}`;
  const isChecked = checks.value && statistics.value;
  const isQuiet = !first.length && !last.length && !live.isSilent && leader;
  return html`<section class="findings" aria-label="Findings">
    ${render(first)}
    ${
      ofTasks.length > SHOWN &&
      html`<details>
        <summary>${pluralize(ofTasks.length - SHOWN, "more finding")}</summary>
        <${Paged} label="Findings" rows=${ofTasks.slice(SHOWN)} show=${render} />
      </details>`
    }
    ${render(last)}<${Notice} coverage=${coverage} />
    ${isQuiet && !isChecked && html`<p class="finding pending dim">Checking…</p>`}
    ${isQuiet && isChecked && isComplete && coverage.is_available && html`<p class="finding healthy"><b>Healthy</b>${summary}</p>`}
    ${render((checks.value?.values ?? []).flatMap(notesOf))}
    ${render((tokenNotes.value ?? []).map(tokenNote))}
  </section>`;
}
