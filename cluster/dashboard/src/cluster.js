// The Cluster view: nodes, leadership transfer, backups and the audit trail.
import { call, get, may, useRead } from "./api.js";
import { Action, html, renderResult, State, Table } from "./components.js";
import { link, timestamp, number, sum } from "./format.js";
import { baseOf, GroupChoice, groupName } from "./groups.js";

export function Nodes({ live: { cluster, members }, more = [] }) {
  const newest = Math.max(...Object.values(members).map((each) => each.commit_index));
  const fromMember = (cell) => (node) => (members[node.id] ? cell(members[node.id]) : "?");
  const role = (node) => (!node.reachable ? "unreachable" : node.is_voter ? node.role : "learner");
  const columns = [
    ["Node", (node) => node.id],
    ["Role", (node) => html`<${State} of=${role(node)} />`],
    ["Address", (node) => node.native_address, "wide"],
    ["Version", (node) => node.version, "wide"],
    ["Lag (entries)", fromMember((member) => number(newest - member.applied_index)), "number"],
    [
      "Disk free",
      fromMember((member) => `${number(member.disk_free_bytes / 2 ** 30)}\u00a0GiB`),
      "number",
    ],
  ];
  return html`<${Table}
    label="Nodes"
    columns=${[...columns, ...more]}
    rows=${cluster.nodes}
    keyOf=${(node) => node.id}
  />`;
}

export function Groups({ live }) {
  const known = (cell) => (group) => (group.cluster ? cell(group) : group.problem ? "?" : "–");
  const total = (value) => known(({ queues }) => number(sum(queues.map(value))));
  const name = ({ number, cluster }) =>
    cluster
      ? html`<a href=${link("cluster", { group: number })}>${groupName(number)}</a>`
      : groupName(number);
  const reachable = ({ cluster: { nodes } }) =>
    `${nodes.filter((each) => each.reachable).length} of ${nodes.length}`;
  const columns = [
    ["Group", name],
    ["State", (each) => html`<${State} of=${each.problem ? "unreachable" : each.state} />`],
    ["Leader", known((each) => each.cluster.leader ?? "none")],
    ["Nodes", known(reachable), "number wide"],
    ["Ready", total((each) => each.counts.ready), "number"],
    ["Leased", total((each) => each.counts.leased), "number wide"],
    ["Dead", total((each) => each.counts.dead), "number wide"],
    ["Done/s", total((each) => each.outRate), "number wide"],
  ];
  return html`<${Table}
    label="Groups"
    columns=${columns}
    rows=${live.groups}
    keyOf=${(each) => each.number}
  />`;
}

function Changes({ base, members }) {
  const found = useRead(async () => {
    const lists = await Promise.all(
      members.map((id) => get(`${base}v1/cluster/members/${id}/changes`)),
    );
    return lists.flatMap((each) => each.changes).sort((a, b) => b.number - a.number);
  }, members.join());
  const columns = [
    ["Time", (each) => timestamp(each.at_ms), "nowrap"],
    [
      "User",
      (each) =>
        html`${each.who}
          <div class="dim">${each.host}</div>`,
    ],
    [
      "Change",
      (each) =>
        html`${each.operation}${each.outcome !== "ok" && " (outcome unknown)"}
          <div class="dim">${each.what}</div>`,
      "text",
    ],
  ];
  return html`<h2>Changes</h2>
    ${renderResult(found, (rows) => html`<${Table} label="Changes" isStacked columns=${columns} rows=${rows} empty="No changes have been recorded." />`)}`;
}

export function Cluster({ live, query }) {
  const group = live.groups.find((each) => each.number === (+query.group || 0));
  const base = baseOf(query.group);
  const makeLeader = (node) =>
    node.role === "follower" &&
    html`<${Action}
      needs="transfer_leadership"
      label="Make leader"
      ask=${() => html`<p>Transfer leadership to ${node.id}? Requests pause briefly.</p>`}
      act=${() => call("POST", `${base}v1/cluster/transfer-leader`, { to: node.id })}
    />`;
  const head = html`<div class="row head">
    <h1>Cluster</h1>
    ${may("backup") && !base && html`<a href="v1/backup" download="raftq.backup">Take a backup</a>`}
    <${GroupChoice} view="cluster" query=${query} />
  </div>`;
  if (!group?.cluster)
    return html`${head}
      <p class="card dim">The nodes of this group are not known.</p>`;
  return html`${head}
    <${Nodes}
      live=${group}
      more=${may("transfer_leadership") ? [["Actions", makeLeader, "number"]] : []}
    />
    ${may("changes") && html`<${Changes} base=${base} members=${Object.keys(group.members).sort()} />`}`;
}
