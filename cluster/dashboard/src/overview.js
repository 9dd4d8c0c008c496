// The Overview: findings, queues, charts and nodes.
import { Groups, Nodes } from "./cluster.js";
import { Charts } from "./charts.js";
import { html, submitted } from "./components.js";
import { search, SearchField } from "./filter.js";
import { Findings } from "./findings.js";
import { isLate, QueueTable } from "./queues.js";
import { link } from "./format.js";

const QUEUES_SHOWN = 10;

export function Overview({ live, query }) {
  const weight = ({ counts, retrying, parked = 0 }) =>
    counts.ready + counts.leased + counts.dead + retrying + parked;
  const waiting = ({ counts }) => counts.scheduled + counts.blocked;
  const byUrgency = (a, b) =>
    isLate(b, live.now) - isLate(a, live.now) ||
    weight(b) - weight(a) ||
    b.inRate - a.inRate ||
    waiting(b) - waiting(a);
  const busiest = live.queues.toSorted(byUrgency).slice(0, QUEUES_SHOWN);
  return html`<div class="row head">
      <h1>Overview</h1>
      <form class="row find" role="search" onSubmit=${submitted(search)}>
        <${SearchField} aria-label="Find a task" /><button>Search</button>
      </form>
    </div>
    <${Findings} live=${live} />
    <div class="row head">
      <h2>Queues</h2>
      <a href=${link("queues")}>All ${live.queues.length}</a>
    </div>
    <${QueueTable} queues=${live.queues.filter((each) => busiest.includes(each))} now=${live.now} />
    <${Charts} view="" query=${query} />
    <h2>${live.groups.length > 1 ? "Groups" : "Nodes"}</h2>
    <${live.groups.length > 1 ? Groups : Nodes} live=${live} />`;
}
