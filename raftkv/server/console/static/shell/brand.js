/** The logo and name. */

import { h } from "../lib/dom.js";

export const brand = () => h("div.brand", h("img", { src: new URL("../icon.svg", import.meta.url), alt: "" }), "raftkv");
