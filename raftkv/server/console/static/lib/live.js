/** Keeps data up to date, by server-sent events or by polling. Both rest while the tab is hidden. */

import { ApiError, send } from "./api.js";

const RETRY_MIN_MS = 250;
const RETRY_MAX_MS = 3000;
/** Three keep-alive comments were missed. */
const SILENCE_MS = 16_000;

/** @typedef {"connecting" | "live" | "paused" | "reconnecting" | "failed"} StreamState */

/**
 * Receive a stream's events until `signal` aborts. It reconnects, unless the request itself is refused (a 4xx problem).
 * @param {string} path
 * @param {object} options
 * @param {AbortSignal} options.signal
 * @param {Record<string, any> | (() => Record<string, any>)} [options.query] a function is called for each connection
 * @param {any} [options.body] makes the request a POST
 * @param {(event: any) => void} options.onEvent
 * @param {(state: StreamState, error?: ApiError) => void} [options.onState]
 */
export async function stream(path, { signal, query, body, onEvent, onState = () => {} }) {
  let delay = RETRY_MIN_MS;
  onState("connecting");
  while (await visible(signal)) {
    const attempt = new AbortController();
    const stop = () => attempt.abort();
    signal.addEventListener("abort", stop, { signal: attempt.signal });
    document.addEventListener("visibilitychange", stop, { signal: attempt.signal });
    let silence = setTimeout(stop, SILENCE_MS);
    let failure;
    try {
      const options = { query: typeof query === "function" ? query() : query, body, signal: attempt.signal };
      const response = await send(body === undefined ? "GET" : "POST", path, options);
      onState("live");
      for await (const { name, data } of messages(response)) {
        if (attempt.signal.aborted) break;
        clearTimeout(silence);
        silence = setTimeout(stop, SILENCE_MS);
        if (name === "problem") throw new ApiError(JSON.parse(data));
        delay = RETRY_MIN_MS;
        if (data) deliver(onEvent, JSON.parse(data));
      }
    } catch (error) {
      if (error instanceof ApiError) failure = error;
    }
    clearTimeout(silence);
    stop();
    if (signal.aborted) return;
    if (failure?.status >= 400 && failure.status < 500) return onState("failed", failure);
    onState(document.hidden ? "paused" : "reconnecting", failure);
    await sleep(delay, signal);
    delay = Math.min(2 * delay, RETRY_MAX_MS);
  }
}

/**
 * Follow a stream whose every event is a whole state, until `signal` aborts.
 * @param {string} path
 * @param {object} options
 * @param {AbortSignal} options.signal
 * @param {Record<string, any>} [options.query]
 * @param {number} options.silenceMs the state is stale after this long without an event
 * @param {(value: any, stale: boolean) => void} options.onValue gets each state, and the last again when they stop
 * @param {(error: Error) => void} options.onError is told if the node refuses the stream, or fails before the first state
 */
export function watchState(path, { signal, query, silenceMs, onValue, onError }) {
  let last, silence;
  const markStale = () => last && !signal.aborted && onValue(last, true);
  stream(path, {
    signal,
    query,
    onEvent(value) {
      clearTimeout(silence);
      silence = setTimeout(markStale, silenceMs);
      onValue((last = value), false);
    },
    onState(state, error) {
      if (state === "live") return;
      clearTimeout(silence);
      markStale();
      if (error && (state === "failed" || !last)) onError(error);
    },
  });
}

/**
 * Call `task` now, and again `intervalMs` after each call has ended, until `signal` aborts.
 * @param {() => Promise<void>} task
 * @param {{intervalMs: number, signal: AbortSignal, onError: (error: Error) => void}} options
 */
export async function poll(task, { intervalMs, signal, onError }) {
  while (await visible(signal)) {
    await task().catch((error) => signal.aborted || onError(error));
    await sleep(intervalMs, signal);
  }
}

/** Resolve after `ms`, or as soon as `signal` aborts. @param {number} ms @param {AbortSignal} [signal] */
export function sleep(ms, signal) {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, signal?.aborted ? 0 : ms);
    signal?.addEventListener("abort", wake);
  });
}

/** Wait until the tab is visible, and return whether to go on. */
async function visible(signal) {
  while (document.hidden && !signal.aborted) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
  return !signal.aborted;
}

/** A bug in a listener must not look like a broken connection. */
function deliver(listener, event) {
  try {
    listener(event);
  } catch (error) {
    reportError(error);
  }
}

/** Yield the messages of a response. A comment is a message without data. */
export async function* messages(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk; !(chunk = await reader.read()).done; ) {
    const blocks = (rest + chunk.value).split("\n\n");
    rest = blocks.pop();
    for (const lines of blocks.map((block) => block.split("\n"))) {
      const field = (name) => lines.find((line) => line.startsWith(name))?.slice(name.length);
      yield { name: field("event: "), data: field("data: ") };
    }
  }
}
