// The view of one task. Each of its `SECTIONS` receives everything that `read` returns.
import { get, getState, useRead } from "./api.js";
import {
  Counts,
  Details,
  Hidden,
  html,
  QueueLink,
  renderResult,
  State,
  TaskLink,
  tone,
  withCode,
} from "./components.js";
import { link, upcoming, whyHidden } from "./format.js";
import { groupName, hasGroups, readTask } from "./groups.js";
import { Actions } from "./task-actions.js";
import { Feed } from "./task-feed.js";
import { Relatives } from "./task-relatives.js";
import { Stack } from "./task-stack.js";
import { lifecycleDetails, NIL_BASE64, UnreadSignals, waitDetails } from "./task-steps.js";
import { Timeline } from "./task-timeline.js";
import { shownState, suspendedAttempts } from "./waiting.js";

const SECTIONS = [Summary, Stack, Timeline, UnreadSignals, Feed, Relatives];
const ENCODED_CALL = /^[^(]*\(<((?:encrypted|offloaded|encoded)[a-z ]*)>\)$/;
const FINISHED = ["done", "failed", "cancelled", "expired"];

// The record lasts as long as the history. The status has more details, but only until the result
// expires, and the complete call exists only while the task may still run.
async function read(path, base, group) {
  const record = await get(`${path}/record`, {}, { isExact: true });
  const isFinished = FINISHED.includes(record.task.state) && !record.is_resumable;
  const optional = (part, isWanted) =>
    isWanted ? getState(path + part, {}, { isExact: true }).catch(() => null) : null;
  const [status, why, payload] = await Promise.all([
    optional("", true),
    optional("/why", !record.task.finished_at_ms),
    optional("/call", !isFinished),
  ]);
  return { ...record, path, base, group, isFinished, status, why, fullCall: payload?.call };
}

// Format the field `result` or `progress`, which is an App's value, text or binary data.
function valueOf(owner, field) {
  if (!owner?.[`${field}_base64`]) return null;
  if (owner[`${field}_hidden`]) return html`<${Hidden} why=${owner[`${field}_hidden`]} />`;
  const isDecoded = owner[`${field}_value`] !== null || owner[`${field}_base64`] === NIL_BASE64;
  const text =
    owner.is_call && isDecoded
      ? JSON.stringify(owner[`${field}_value`])
      : (owner[field] ?? `base64: ${owner[`${field}_base64`]}`);
  return html`<code>${text}</code>`;
}

// The count that is limited restarts at each step and manual retry, but the record has all attempts.
// Crashes have a limit of their own, so only failures are compared with `attempts_max`.
function attemptsOf({ task, status, attempts, isFinished }) {
  const count = (end) => attempts.filter((each) => tone(each.end) === end).length;
  // The record may lack attempts that the status counts.
  const failures = Math.max(count("failed"), status?.failures ?? 0);
  const crashes = Math.max(count("crashed"), status?.crashes ?? 0);
  const kinds = crashes > 0 ? ` (${failures} failed, ${crashes} crashed)` : "";
  const suspended = suspendedAttempts(task);
  if (!status || isFinished)
    return `${Math.max(attempts.length, task.attempts) + suspended}${kinds}`;
  const current = status.attempts + suspended;
  const counted =
    status.crashes > 0
      ? `${current} (${status.failures} failed of ${status.attempts_max}, ${status.crashes} crashed)`
      : `${current} of ${status.attempts_max}`;
  if (attempts.length <= status.attempts) return counted;
  return `${attempts.length + suspended} in all${kinds}, ${counted} since the last step or manual retry`;
}

function Summary({ record, readAt }) {
  const { task, status, why, code, schedule, workflow, started_by: parent } = record;
  const keys = Object.entries(status?.options ?? {}).filter(([name]) => name.endsWith("_key"));
  const call = record.fullCall || task.call;
  const encoding = ENCODED_CALL.exec(call)?.[1];
  const newer = status?.replaced_by ?? record.replaced_by;
  const divergence = record.steps?.divergence;
  const reasons = why?.reasons.filter(
    (each) => !["diverged", "cancel_requested"].includes(each.rule),
  );
  const dueAt = reasons?.find((each) => each.rule === "not_before")?.facts.not_before_at_ms;
  const details = {
    Call: call && html`<code>${call}</code>`,
    Arguments: encoding && html`<${Hidden} why=${whyHidden(encoding)} />`,
    Result: valueOf(record, "result"),
    Error: task.state !== "done" && task.error && html`<code class="failed">${task.error}</code>`,
    "Lost data": record.lost_data?.map(
      (text) => html`<div class="lost-data">${withCode(text)}</div>`,
    ),
    Status: reasons?.length > 0 && withCode(reasons.map((each) => each.text).join("; ")),
    "Not before": dueAt && upcoming(dueAt, readAt),
    ...waitDetails(record, readAt),
    ...lifecycleDetails(record.steps, task.finished_at_ms, readAt),
    Version: code && [...code.versions, ...(code.is_encrypted ? ["encrypted"] : [])].join(", "),
    Patches: code?.patches.join(", "),
    Diverged: divergence && html`<span class="failed">${divergence}</span>`,
    "Started by": parent && html`<${TaskLink} of=${parent} /><${State} of=${parent.state} />`,
    Children: record.children?.length > 0 && html`<${Counts} of=${record.child_counts} />`,
    "Caused by": status?.cause && html`<${TaskLink} of=${status.cause} />`,
    Resumes: record.is_resumable && "when its dead ancestor is retried",
    "Replaced by": newer && html`<${TaskLink} of=${{ id: newer }} />`,
    Progress: valueOf(status, "progress"),
    Queue: html`<${QueueLink} queue=${task.queue} />`,
    Group: hasGroups() && groupName(record.group),
    Schedule: schedule && html`<a href=${link("schedule", { name: schedule })}>${schedule}</a>`,
    Workflow: workflow && html`<a href=${link("workflow", { id: task.id })}>View the graph</a>`,
    Attempts: attemptsOf(record),
    Priority: status?.priority,
    Keys: keys.map(([name, key]) => `${name.replace("_key", "")}: ${key}`).join(", "),
    Id: task.id,
    "Celery or Dramatiq id": task.own_id,
  };
  return html`<${Details} of=${details} />`;
}

export function Task({ query }) {
  const found = useRead(() => readTask(query.id, read));
  const record = found.value;
  const name = record?.task.name;
  return html`<div class="row head">
      <h1>
        <span>${name ?? "Task"}</span>${record && html`<${State} of=${shownState(record.task)} />`}
      </h1>
      ${name && html`<a href=${link("statistics", { name })}>Statistics</a>`}
      ${record && html`<${Actions} record=${record} />`}
    </div>
    ${renderResult(found, () => SECTIONS.map((Section) => html`<${Section} record=${record} readAt=${found.at} />`))}`;
}
