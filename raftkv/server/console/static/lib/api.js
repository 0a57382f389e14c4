/** The client of the HTTP API. It adds the credentials, and tracks whether the serving node answers. */

import { toBase64, toText } from "./bytes.js";

/**
 * A reply of POST /commands. The manual's page on the HTTP API lists the forms.
 * @typedef {null | boolean | number | string | Reply[] | Record<string, any>} Reply
 * @typedef {(import("./bytes.js").Bytes | number)[]} Command
 * @typedef {{node?: string, db?: string | number, consistency?: string, atomic?: boolean, signal?: AbortSignal}} Where
 * @typedef {{query?: Record<string, any>, body?: any, signal?: AbortSignal}} Options
 */

const ROOT = new URL("../../", import.meta.url);
const CREDENTIALS = "raftkv.credentials";

/** Emits `offline` and `online` when the serving node stops and starts answering, and `unauthorized` after a 401. */
export const link = Object.assign(new EventTarget(), { online: true });

/** A problem document, an error reply, or the code OFFLINE. Unless it is `definite`, a write may have been applied. */
export class ApiError extends Error {
  constructor({ code, detail, status = 0, definite = true }) {
    super(detail);
    Object.assign(this, { code, status, definite });
  }
}

/** Credentials last as long as the tab. */
export const credentials = {
  present: () => sessionStorage.getItem(CREDENTIALS) !== null,
  set: (user, password) => sessionStorage.setItem(CREDENTIALS, toBase64(`${user}:${password}`)),
  clear: () => sessionStorage.removeItem(CREDENTIALS),
};

/**
 * Send a request, and return its successful response. Throws ApiError, or the signal's reason.
 * @param {string} method @param {string} path @param {Options} options
 */
export async function send(method, path, { query = {}, body, signal } = {}) {
  const url = new URL(`.${path}`, ROOT);
  for (const [name, value] of Object.entries(query)) if (value != null) url.searchParams.set(name, value);
  const headers = { "X-Requested-With": "raftkv-console" };
  if (credentials.present()) headers.Authorization = `Basic ${sessionStorage.getItem(CREDENTIALS)}`;
  if (body !== undefined) headers["Content-Type"] = "application/json";
  const request = fetch(url, { method, headers, signal, body: JSON.stringify(body) });
  const response = await orOffline(request, method, signal);
  if (response.ok) {
    setOnline(true);
    return response;
  }
  // Any other error page comes from a proxy that cannot reach the node.
  if (!response.headers.get("Content-Type")?.startsWith("application/problem+json")) throw offline(method);
  const problem = await orOffline(response.json(), method, signal);
  setOnline(problem.code !== "LOADING");
  if (response.status === 401) link.dispatchEvent(new Event("unauthorized"));
  throw new ApiError(problem);
}

/** Like `send`, but return the parsed JSON. @param {string} method @param {string} path @param {Options} options */
export async function request(method, path, options = {}) {
  return orOffline((await send(method, path, options)).json(), method, options.signal);
}

/** Return a command as the API takes it. @param {Command} argv */
export const toWords = (argv) => argv.map((word) => (typeof word === "number" ? String(word) : toText(word)));

/** Run commands and return their typed replies, including errors. @param {Command[]} list @param {Where} where */
export async function commands(list, { node, db, consistency, atomic = false, signal } = {}) {
  const options = { query: { node, db, consistency }, body: { commands: list.map(toWords), atomic }, signal };
  return /** @type {Reply[]} */ ((await request("POST", "/commands", options)).replies);
}

/** Run one command and return its `plain` reply. @param {Command} argv @param {Where} where */
export async function command(argv, where = {}) {
  return plain((await commands([argv], where))[0]);
}

/**
 * Drop a reply's wire types: a set becomes an array, a double a number, and a large integer a BigInt. A map becomes
 * an object, so read one whose keys may be binary from `reply.map` instead. Throws ApiError for an error.
 * @param {Reply} reply
 */
export function plain(reply) {
  if (Array.isArray(reply)) return reply.map(plain);
  if (reply === null || typeof reply !== "object" || "base64" in reply) return reply;
  if ("error" in reply) {
    const [, code = "ERR", detail] = reply.error.match(/^(?:([A-Z]+) )?(.*)$/s);
    throw new ApiError({ code, detail, definite: code !== "UNKNOWN" && code !== "PARTIAL" });
  }
  if ("map" in reply) return Object.fromEntries(reply.map.map(plain));
  if ("double" in reply) return Number(reply.double.replace("inf", "Infinity"));
  if ("integer" in reply) return BigInt(reply.integer);
  return plain(reply.set ?? reply.status ?? reply.verbatim);
}

async function orOffline(promise, method, signal) {
  try {
    return await promise;
  } catch {
    if (signal?.reason?.name !== "TimeoutError") signal?.throwIfAborted();
    throw offline(method);
  }
}

function offline(method) {
  setOnline(false);
  return new ApiError({ code: "OFFLINE", detail: "the node does not answer", definite: method === "GET" });
}

function setOnline(online) {
  if (online === link.online) return;
  link.online = online;
  link.dispatchEvent(new Event(online ? "online" : "offline"));
}
