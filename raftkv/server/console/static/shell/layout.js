/** The frame around the views: navigation, account, theme, and the banner for a node that is down. */

import { credentials, link } from "../lib/api.js";
import { showBytes } from "../lib/bytes.js";
import { fill, h } from "../lib/dom.js";
import { time } from "../lib/format.js";
import { icon } from "../lib/icons.js";
import { poll } from "../lib/live.js";
import { current, href } from "../lib/router.js";
import { session } from "../lib/session.js";
import { button, notice } from "../lib/ui.js";
import { VIEWS } from "../views.js";
import { brand } from "./brand.js";
import { Outlet } from "./outlet.js";
import { addShortcut, showShortcuts } from "./shortcuts.js";

const THEMES = ["system", "light", "dark"];
const REFRESH_MS = 5000;
const RECONNECT_MS = 1000;

/**
 * Show the console until the user leaves it, and resolve to the reason.
 * @param {Element} root @returns {Promise<"login" | "logout" | "expired">}
 */
export function showShell(root) {
  const controller = new AbortController();
  const { signal } = controller;
  const leave = (reason) => controller.abort(new DOMException(reason, "AbortError"));
  /** @type {Map<(typeof VIEWS)[number], HTMLElement>} The link to each view that is offered. */
  const links = new Map();
  const nav = h("nav", { "aria-label": "Views" });
  const outlet = new Outlet();
  const banner = h("div.banner", { role: "status" });
  const serving = h("div.serving");

  /** Add the views that have become available, as when the cluster gets its first shard. */
  function offerViews() {
    const added = VIEWS.filter((view) => !links.has(view) && (view.allowed?.(session) ?? true));
    for (const view of added) {
      links.set(view, h("a", { href: href(view.id) }, icon(view.id), view.title));
      addShortcut(`g ${view.key}`, `Go to ${view.title}`, () => (location.hash = href(view.id)), signal);
    }
    if (added.length > 0) fill(nav, VIEWS.map((view) => links.get(view)));
  }

  function route() {
    const view = [...links.keys()].find(({ id }) => id === current().view) ?? VIEWS[0];
    if (view.id !== current().view) history.replaceState(null, "", href(view.id));
    links.forEach((anchor, linked) => (anchor.ariaCurrent = linked === view ? "page" : null));
    outlet.show(view);
  }

  function showConnection() {
    const stale = `What you see may be stale. Reconnecting… The consoles of other nodes may still work.`;
    const since = h("strong", `Node ${session.node} has not answered since ${time(Date.now())}. `);
    fill(banner, !link.online && notice("warn", since, stale));
    fill(serving, h("span.dot", { "data-tone": link.online ? "ok" : "warn" }), `${session.node} · v${session.version}`);
  }

  const tool = (label, name, onclick) => button(label, { icon: name, iconOnly: true, kind: "ghost", onclick });
  const theme = themeButton();
  const tools = h(
    "div.tools",
    h("span.truncate", { title: "The current user" }, showBytes(session.user)),
    theme,
    tool("Keyboard shortcuts", "help", showShortcuts),
    credentials.present() ? tool("Log out", "logout", () => leave("logout")) : tool("Log in", "login", () => leave("login")),
  );
  const skip = h("button.button.skip-link", { onclick: () => outlet.element.focus() }, "Skip to content");
  const sidebar = h("aside.sidebar", brand(), nav, h("div.account", serving, tools));
  fill(root, h("div.shell", skip, sidebar, h("div.content", banner, outlet.element)));

  offerViews();
  addShortcut("t", "Change the theme", () => theme.click(), signal);
  addShortcut("?", "Show the shortcuts", showShortcuts, signal);
  addShortcut("Esc", "Leave a field, so that shortcuts work", undefined, signal);
  addEventListener("hashchange", route, { signal });
  link.addEventListener("online", showConnection, { signal });
  link.addEventListener("offline", showConnection, { signal });
  link.addEventListener("unauthorized", () => leave("expired"), { signal });
  watchNode(signal, () => {
    offerViews();
    outlet.showScope();
  });
  showConnection();
  route();

  return new Promise((resolve) => {
    signal.addEventListener("abort", () => {
      outlet.close();
      resolve(signal.reason.message);
    });
  });
}

/** Keep the session current. The same request finds out when the node stops or starts answering. */
function watchNode(signal, onRefresh) {
  let refreshed = Date.now();
  const refresh = async () => {
    if (link.online && Date.now() - refreshed < REFRESH_MS) return;
    refreshed = Date.now();
    await session.refresh();
    if (!signal.aborted) onRefresh();
  };
  poll(refresh, { intervalMs: RECONNECT_MS, signal, onError: () => {} }); // the events of `link` report failures
}

function themeButton() {
  const { dataset } = document.documentElement;
  const show = () => {
    element.title = element.ariaLabel = `Theme: ${dataset.theme}`;
    fill(element, icon(dataset.theme));
  };
  const onclick = () => {
    dataset.theme = THEMES[(THEMES.indexOf(dataset.theme) + 1) % THEMES.length];
    localStorage.setItem("raftkv.theme", dataset.theme);
    show();
  };
  const element = button("Theme", { iconOnly: true, kind: "ghost", onclick });
  show();
  return element;
}
