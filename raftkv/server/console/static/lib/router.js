/** Addresses have the form `#/view?name=value`. Any page can link to one, so a parameter must never cause a change. */

/** @typedef {Record<string, string | number | null | undefined>} Params */

export function current() {
  const [, view = "", query = ""] = location.hash.match(/^#\/([^?]*)\??(.*)$/) ?? [];
  return { view, params: new URLSearchParams(query) };
}

/** Return a view's address, for a link. Null and undefined are left out. @param {string} view @param {Params} params */
export function href(view, params = {}) {
  const query = String(new URLSearchParams(Object.entries(params).filter(([, value]) => value != null)));
  return `#/${view}${query && `?${query}`}`;
}
