/** Dialogs and toasts. */

import { h } from "./dom.js";
import { icon } from "./icons.js";
import { TONE_ICONS, button } from "./ui.js";

const TOAST_MS = 5000;
const TOASTS_MAX = 4;

/**
 * Show a modal dialog, and resolve to whether the user chose `action`. Without an action, it can only be closed.
 * @param {{title: string, body: import("./dom.js").Child, action?: string, danger?: boolean}} options `body` may hold
 *   fields, which the browser validates
 * @returns {Promise<boolean>}
 */
export function dialog({ title, body, action, danger = false }) {
  const onsubmit = (event) => {
    event.preventDefault();
    element.close("accepted");
  };
  const footer = h(
    "footer.row",
    button(action ? "Cancel" : "Close", { autofocus: danger, onclick: () => element.close() }),
    action && button(action, { type: "submit", kind: danger ? "danger" : "primary" }),
  );
  const element = h("dialog", { "aria-label": title }, h("form.stack", { onsubmit }, h("h2", title), body, footer));
  document.body.append(element);
  element.showModal();
  return new Promise((resolve) => {
    element.addEventListener("close", () => {
      element.remove();
      resolve(element.returnValue === "accepted");
    });
  });
}

/** Ask before a destructive action. Enter cancels. @type {typeof dialog} */
export const confirm = (options) => dialog({ ...options, danger: true });

/** Show a message for a moment. An error stays until it is dismissed. @param {import("./ui.js").Tone} tone */
export function toast(message, tone = "ok") {
  const dismiss = () => element.remove();
  const close = button("Dismiss", { icon: "close", iconOnly: true, small: true, kind: "ghost", onclick: dismiss });
  const element = h("div.toast", { "data-tone": tone }, icon(TONE_ICONS[tone]), h("span.spacer", message), close);
  const toasts = document.getElementById("toasts");
  toasts.append(element);
  if (toasts.childElementCount > TOASTS_MAX) toasts.firstElementChild.remove();
  if (tone !== "danger") setTimeout(dismiss, TOAST_MS);
}
