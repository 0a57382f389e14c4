/** The entry point. It shows the login form or the shell, and switches between them. */

import { credentials, link } from "./lib/api.js";
import { fill, h } from "./lib/dom.js";
import { sleep } from "./lib/live.js";
import { toast } from "./lib/overlays.js";
import { session } from "./lib/session.js";
import { describeError, errorState, loadingState } from "./lib/ui.js";
import { showShell } from "./shell/layout.js";
import { logIn } from "./shell/login.js";

const root = document.getElementById("app");

addEventListener("unhandledrejection", (event) => {
  if (event.reason?.name === "AbortError") return event.preventDefault(); // its view was closed
  if (event.reason?.code) event.preventDefault();
  toast(describeError(event.reason), "danger");
});

/** Wait until the node says who the user is, asking for credentials if it needs some. */
async function identify(message) {
  for (;;) {
    try {
      return await session.refresh();
    } catch (error) {
      if (error.status === 401) return logIn(root, { message });
      const waiting = !link.online;
      fill(root, h("main.login", waiting ? loadingState("Waiting for the node to answer…") : errorState(error)));
      await sleep(1000);
    }
  }
}

await identify();
for (;;) {
  const reason = await showShell(root);
  if (reason === "login") {
    await logIn(root, { optional: true });
  } else {
    credentials.clear();
    await identify(reason === "expired" ? "Your credentials are no longer valid." : undefined);
  }
}
