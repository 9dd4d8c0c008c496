// Folds the tasks of a workflow into a bounded number of boxes, and positions them with dagre.
//
// A task's level is the length of its longest chain of ancestors. A box holds tasks of one level,
// or all tasks of consecutive levels, so the folded graph cannot have a cycle.
import { Graph, layout } from "@dagrejs/dagre";

export const BOX = { width: innerWidth > 700 ? 200 : 132, height: 62 };
const SAME_NAME_MAX = 4;
const BOXES_PER_LEVEL_MAX = 6;
const BOXES_MAX = 120;
const BANDS = 20;

function groupBy(items, keyOf) {
  const groups = new Map();
  items.forEach((item, n) => {
    const key = keyOf(item, n);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  });
  return [...groups.values()];
}

function levelsOf(tasks) {
  const levelOf = new Map();
  const levels = [];
  for (const task of tasks) {
    const level = task.parents.reduce(
      (max, each) => Math.max(max, (levelOf.get(each) ?? -1) + 1),
      0,
    );
    levelOf.set(task.sequence, level);
    (levels[level] ??= []).push(task);
  }
  return levels;
}

function foldLevel(tasks) {
  const byName = groupBy(tasks, (each) => each.name);
  const boxes = byName.flatMap((same) =>
    same.length > SAME_NAME_MAX ? [same] : same.map((each) => [each]),
  );
  if (boxes.length <= BOXES_PER_LEVEL_MAX) return boxes;
  if (byName.length <= BOXES_PER_LEVEL_MAX) return byName;
  return [
    ...byName.slice(0, BOXES_PER_LEVEL_MAX - 1),
    byName.slice(BOXES_PER_LEVEL_MAX - 1).flat(),
  ];
}

// Fold long chains of one task name.
function foldChains(levels) {
  const nameOf = (boxes) => (boxes?.length === 1 && boxes[0].length === 1 ? boxes[0][0].name : {});
  let run = 0;
  const runs = groupBy(levels, (boxes, n) =>
    nameOf(boxes) === nameOf(levels[n - 1]) ? run : ++run,
  );
  return runs.flatMap((same) => (same.length > SAME_NAME_MAX ? [[same.flat(2)]] : same));
}

function fold(tasks) {
  const levels = foldChains(levelsOf(tasks).map(foldLevel));
  if (levels.flat().length <= BOXES_MAX) return levels.flat();
  const bands = groupBy(levels, (_boxes, n) => Math.floor((n * BANDS) / levels.length));
  return bands.flatMap((band) => (band.length > 1 ? [band.flat(2)] : band[0]));
}

// Keep boxes with the same parents in their order. Left to itself, dagre reverses them.
function siblingOrder(graph) {
  const families = groupBy(graph.nodes(), (box) => graph.predecessors(box).toSorted().join());
  return families.flatMap((boxes) => boxes.slice(1).map((right, n) => ({ left: boxes[n], right })));
}

function curve([first, ...rest]) {
  const bend = (to, n) => {
    const from = rest[n - 1] ?? first;
    const middle = (from.y + to.y) / 2;
    return `C${from.x},${middle} ${to.x},${middle} ${to.x},${to.y}`;
  };
  return `M${first.x},${first.y}${rest.map(bend).join("")}`;
}

// Return the size of the drawing, the SVG paths of its edges, and its boxes with the sequence
// numbers of their tasks. Parents must come before their children.
export function layOut(tasks) {
  const groups = fold(tasks);
  const boxOf = new Map(groups.flatMap((group, n) => group.map((each) => [each.sequence, `${n}`])));
  const graph = new Graph().setGraph({ nodesep: 16, ranksep: 44, marginx: 4, marginy: 4 });
  groups.forEach((_group, n) => graph.setNode(`${n}`, { ...BOX }));
  for (const { sequence, parents } of tasks)
    for (const parent of parents) {
      const [from, to] = [boxOf.get(parent), boxOf.get(sequence)];
      if (from !== to && !graph.hasEdge(from, to)) graph.setEdge(from, to, {});
    }
  layout(graph, { constraints: siblingOrder(graph) });
  const edges = graph.edges().map((edge) => {
    const [from, to] = [graph.node(edge.v), graph.node(edge.w)];
    // An edge that skips levels passes their boxes at the points that dagre has reserved.
    const passes = graph
      .edge(edge)
      .points.slice(2, -2)
      .filter((_point, n) => n % 2 === 0);
    const half = BOX.height / 2;
    const around = passes.flatMap(({ x, y }) => [
      { x, y: y - half },
      { x, y: y + half },
    ]);
    return curve([{ x: from.x, y: from.y + half }, ...around, { x: to.x, y: to.y - half }]);
  });
  const boxes = groups.map((group, n) => {
    const { x, y } = graph.node(`${n}`);
    return {
      left: x - BOX.width / 2,
      top: y - BOX.height / 2,
      sequences: group.map((each) => each.sequence),
    };
  });
  const { width, height } = graph.graph();
  return { width, height, boxes, edges };
}
