/**
 * The members on a circle, with their links. Moving dots show which messages each link carries; they are not single
 * messages. Elements are kept across updates, so that focus and animations continue.
 */

import { fill, h, svg } from "../../lib/dom.js";
import { nodeColor } from "../../lib/ui.js";
import { ROLES, roleOf } from "./explain.js";

/** @typedef {import("./feed.js").Cluster} Cluster */
/** @typedef {import("./feed.js").Link} Link */

const WIDTH = 420;
const NODE_RADIUS = 34;
/** The room for a member and its caption. */
const MARGIN = 62;
const NAME_MAX = 8;
const LINK_STATES = { up: "connected", down: "disconnected", cut: "cut by a fault", unknown: "state unknown" };
const LEGEND = { entries: "Log entries", heartbeat: "Heartbeat", reply: "Acknowledgement", vote: "Vote request" };

/**
 * With `onNode` or `onLink`, members or links are buttons. The labels name them for tooltips and screen readers.
 * @param {{onNode?: (id: string) => any, onLink?: (a: string, b: string) => any, nodeLabel?: (id: string) => string,
 *   linkLabel?: (link: Link) => string}} [options]
 * @returns {{element: HTMLElement, update: (cluster: Cluster, stale: boolean) => void}}
 */
export function createDiagram({ onNode, onLink, nodeLabel, linkLabel } = {}) {
  const picture = svg("svg", { role: "group", "aria-label": "Nodes and links" });
  const legend = Object.entries(LEGEND).map(([kind, text]) => h("span", { "data-traffic": kind }, h("i"), text));
  const element = h("figure.diagram", picture, h("figcaption.legend", legend));
  let names, nodes, links, previous;

  function layOut(cluster) {
    const { places, height } = arrange(cluster.members.length);
    const place = (id) => places[cluster.members.findIndex((member) => member.id === id)];
    // With an even number of members, the diameters would all have their markers in the centre.
    const markerAt = places.length > 2 && places.length % 2 === 0 ? 0.4 : 0.5;
    nodes = cluster.members.map(({ id }) => createNode(id, place(id), onNode && (() => onNode(id))));
    links = cluster.links.map(({ a, b }) => createLink(place(a), place(b), markerAt, onLink && (() => onLink(a, b))));
    picture.setAttribute("viewBox", `0 0 ${WIDTH} ${height}`);
    fill(picture, [...links, ...nodes].map((part) => part.element));
  }

  function update(cluster, stale) {
    const current = JSON.stringify(cluster.members.map(({ id }) => id));
    if (names !== current) layOut(cluster);
    names = current;
    const writing = previous !== undefined && cluster.commit_index > previous.commit_index;
    previous = cluster;
    element.classList.toggle("stale", stale);
    cluster.members.forEach((member, at) => nodes[at].update(member, roleOf(member, cluster), nodeLabel?.(member.id)));
    cluster.links.forEach((link, at) => links[at].update(link, stale ? null : traffic(link, cluster, writing), linkLabel?.(link)));
  }

  return { element, update };
}

/** Place the members clockwise from the top, or side by side if there are two. */
function arrange(count) {
  const [radiusX, radiusY] = count === 1 ? [0, 0] : [140, count <= 4 ? 100 : count <= 6 ? 125 : 160];
  const angles = Array.from({ length: count }, (_, at) => 2 * Math.PI * (at / count - (count === 2 ? 0.5 : 0.25)));
  const heights = angles.map((angle) => radiusY * Math.sin(angle));
  const top = Math.min(...heights);
  const places = angles.map((angle, at) => ({
    x: WIDTH / 2 + radiusX * Math.cos(angle),
    y: MARGIN + heights[at] - top,
    upper: heights[at] < -1,
  }));
  return { places, height: Math.max(...heights) - top + 2 * MARGIN };
}

/** Return the messages on a link, and whether `link.b` sends them. @param {Link} link @param {Cluster} cluster */
function traffic(link, cluster, writing) {
  if (link.state !== "up") return null;
  const ends = [link.a, link.b].map((id) => cluster.members.find((member) => member.id === id));
  const sender = (role) => ends.findIndex(({ error, state }) => !error && state.role === role);
  const [leader, candidate] = [sender("leader"), sender("candidate")];
  if (leader >= 0) return { kind: writing ? "entries" : "heartbeat", reverse: leader === 1 };
  return candidate >= 0 ? { kind: "vote", reverse: candidate === 1 } : null;
}

function createNode(id, { x, y, upper }, action) {
  const name = id.length > NAME_MAX ? `…${id.slice(1 - NAME_MAX)}` : id; // ids tend to differ at the end
  const term = svg("text.term", { y: 16 });
  const caption = svg("text.caption", { y: upper ? -NODE_RADIUS - 13 : NODE_RADIUS + 21 });
  const alarm = svg("g.alarm", { transform: "translate(25 -25)" }, svg("circle", { r: 9 }), svg("text", { y: 4 }, "!"));
  const { element, describe } = createPart(
    "g.node",
    { "data-node": id, transform: `translate(${x} ${y})`, style: { "--member": nodeColor(id) } },
    action,
    svg("circle.halo", { r: NODE_RADIUS + 6 }),
    svg("circle.body", { r: NODE_RADIUS }),
    svg("text.name", { class: name.length > 5 && "long" }, name),
    term,
    caption,
    alarm,
  );
  function update({ state, error }, role, label) {
    element.dataset.role = role;
    element.dataset.tone = ROLES[role].tone;
    element.toggleAttribute("data-alarm", Boolean(state?.alarms.length));
    const text = state ? `term ${state.term}` : "";
    term.textContent = text.replace(/\d{3,}(\d{3})/, "…$1"); // a term from the clock is wider than the circle
    caption.textContent = ROLES[role].label;
    describe(label ?? `${id}: ${ROLES[role].label}, ${error ?? text}`);
  }
  return { element, update };
}

function createLink(from, to, markerAt, action) {
  const length = Math.hypot(to.x - from.x, to.y - from.y);
  const point = (share) => [from.x + share * (to.x - from.x), from.y + share * (to.y - from.y)];
  const d = `M${point(NODE_RADIUS / length)} L${point(1 - NODE_RADIUS / length)}`;
  const { element, describe } = createPart(
    "g.link",
    {},
    action,
    svg("path.target", { d }),
    svg("path.wire", { d }),
    svg("path.reply", { d, pathLength: 100 }),
    svg("path.request", { d, pathLength: 100 }),
    svg("g.marker", { transform: `translate(${point(markerAt)})` }, svg("circle", { r: 10 }), svg("path", { d: "M-4-4 4 4M4-4-4 4" })),
  );
  function update(link, messages, label) {
    Object.assign(element.dataset, { link: `${link.a} ${link.b}`, state: link.state, traffic: messages?.kind ?? "none" });
    element.classList.toggle("reverse", Boolean(messages?.reverse));
    describe(label ?? `Link ${link.a}–${link.b}: ${LINK_STATES[link.state]}`);
  }
  return { element, update };
}

/** A group with a tooltip, which is a button if it has an action. */
function createPart(name, attributes, action, ...children) {
  const title = svg("title");
  const onkeydown = (event) => {
    if (event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    if (!event.repeat) action();
  };
  const behaviour = action ? { role: "button", tabindex: 0, onclick: action, onkeydown } : { role: "img" };
  const describe = (text) => title.textContent !== text && (title.textContent = text);
  return { element: svg(name, { ...attributes, ...behaviour }, title, children), describe };
}
