/** The login form. */

import { credentials } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { session } from "../lib/session.js";
import { button, describeError, field, notice } from "../lib/ui.js";
import { brand } from "./brand.js";

/**
 * Show the form, and resolve once the user is logged in or, if logging in is `optional`, has cancelled.
 * @param {Element} root @param {{message?: string, optional?: boolean}} options
 */
export function logIn(root, { message, optional = false }) {
  return new Promise((resolve) => {
    const user = h("input", { name: "username", autocomplete: "username", autocapitalize: "none", placeholder: "default" });
    const password = h("input", { name: "password", type: "password", autocomplete: "current-password" });
    const problem = h("div", { hidden: !message }, message && notice("warn", message));
    const submit = button("Log in", { type: "submit", kind: "primary" });

    async function onsubmit(event) {
      event.preventDefault();
      submit.disabled = true;
      credentials.set(user.value.trim(), password.value);
      try {
        await session.refresh();
        resolve();
      } catch (error) {
        credentials.clear();
        const wrong = "The user name or password is wrong, or the user is disabled.";
        fill(problem, notice("danger", error.status === 401 ? wrong : describeError(error)));
        problem.hidden = submit.disabled = false;
        password.select();
      }
    }

    const heading = h("div", h("h1", "Log in"), h("p.muted", `to the node at ${location.host}`));
    const cancel = optional && button("Cancel", { kind: "ghost", onclick: resolve });
    const fields = [field("User", user), field("Password", password)];
    fill(root, h("main.login", h("form.card.stack", { onsubmit }, brand(), heading, problem, fields, submit, cancel)));
    document.title = "Log in · raftkv";
    user.focus();
  });
}
