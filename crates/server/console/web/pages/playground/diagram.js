// The nodes of the playground's shard, grouped by the side of a partition that they are on.

import { h } from "../../lib/dom.js";
import { role } from "../shard.js";

/** @import { Observed, Scene } from "./probes.js" */

const [WIDTH, HEIGHT, GAP] = [680, 330, 24];

/** @param {Scene} scene @param {Observed} a @param {Observed} b */
const isCut = ({ cuts }, a, b) => cuts.some((ends) => ends.includes(a.id) && ends.includes(b.id));

/** The groups of nodes that links still join, the largest first. @param {Scene} scene */
function sides(scene) {
  /** @type {Observed[][]} */
  let groups = [];
  for (const node of scene.nodes) {
    const joined = groups.filter((group) => group.some((other) => !isCut(scene, node, other)));
    groups = [...groups.filter((group) => !joined.includes(group)), [...joined.flat(), node]];
  }
  return groups.sort((a, b) => b.length - a.length);
}

/** @param {Observed} node */
export function standing({ state, replica, responded }) {
  if (state !== "running") return { text: state, tone: "bad" };
  return replica ? role(replica) : { text: responded ? "no replica" : "running", tone: "" };
}

/** @param {Scene} scene */
function layOut(scene) {
  const groups = sides(scene);
  const unit = (WIDTH + GAP) / (scene.nodes.length + groups.length);
  let next = 0;
  return groups.map((group) => {
    const [left, width] = [next, unit * (group.length + 1) - GAP];
    next += width + GAP;
    const spread = Math.min(1, group.length - 1);
    const places = group.map((node, index) => {
      const angle = 2 * Math.PI * index / group.length;
      const x = left + width / 2 + spread * Math.min(180, width / 2 - 50) * Math.sin(angle);
      const y = (group.length === 3 ? 200 : 182) - spread * 98 * Math.cos(angle);
      return { node, x, y };
    });
    return { left, width, places };
  });
}

/** @param {Scene} scene @param {number[]} voters @param {(command: string) => void} run */
export function diagram(scene, voters, run) {
  const boxes = layOut(scene);
  const all = boxes.flatMap(({ places }) => places).sort((a, b) => a.node.id - b.node.id);
  const frames = boxes.map(({ left, width, places }) => {
    const up = places.filter(({ node }) => node.state === "running" && voters.includes(node.id));
    const majority = up.length * 2 > voters.length;
    return h("g.side", { class: majority ? "good" : "bad" },
      h("rect", { x: left, y: 0, width, height: HEIGHT, rx: 12 }),
      h("text", { x: left + width / 2, y: 24 },
        width > 130 && (majority ? "Majority: " : "Minority: "),
        `${up.length} of ${voters.length}`));
  });
  /** @param {Observed} node @param {Observed} leader */
  const follows = (node, leader) => node.replica?.leader_node_id === String(leader.id) &&
    leader.replica?.role === "REPLICA_ROLE_LEADER";
  const links = all.flatMap((a, index) => all.slice(index + 1).map((b) => {
    const [from, to] = follows(a.node, b.node) ? [b, a] : [a, b];
    const cut = isCut(scene, a.node, b.node);
    const d = `M${from.x} ${from.y}L${to.x} ${to.y}`;
    const command = `cut ${a.node.id} ${b.node.id}`;
    const label = `Cut the link between n${a.node.id} and n${b.node.id}`;
    const feeds = follows(to.node, from.node);
    return h("g.link", { key: command, class: cut ? "cut" : feeds && "feeds" },
      h("path.wire", { d }),
      !cut && h("path.target", {
        d, role: "button", tabindex: 0, "aria-label": label, onclick: () => run(command),
        onkeydown(/** @type {KeyboardEvent} */ { key }) { if (key === "Enter") run(command); },
      }, h("title", {}, label)));
  }));
  const scale = Math.min(1, 6 / all.length);
  const nodes = all.map(({ node, x, y }) => h("g.node", {
    key: node.id, class: standing(node).tone,
    css: { transform: `translate(${x}px, ${y}px) scale(${scale})` },
  }, h("circle", { r: 43 }), h("text.name", { y: -10 }, `n${node.id}`),
  h("text", { y: 7 }, standing(node).text),
  h("text", { y: 22 }, node.replica && `term ${node.replica.term}`)));
  const viewBox = `-1 -1 ${WIDTH + 2} ${HEIGHT + 2}`;
  return h("svg.diagram", { viewBox, role: "group", "aria-label": "Nodes and links" },
    frames, links, nodes);
}
