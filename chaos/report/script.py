"""The HTML report's only JavaScript: a cursor that follows the pointer across all plots and shows the values at that
time.

The report is complete without this script. The script takes its data from the page: the table of time slices and the
titles of the bars.
"""

from __future__ import annotations

import base64
import hashlib
from typing import Final

SCRIPT: Final = """
"use strict";
const time = document.querySelector(".time"), plot = time.querySelector(".plot.tall");
const [cursor, reading] = ["cursor", "reading"].map((id) => document.getElementById(id));
const heads = [...time.querySelectorAll(".slices th")].map((one) => one.textContent);
const slices = [...time.querySelectorAll(".slices tbody tr")];
const bars = [...time.querySelectorAll(".plot.lane > [title]")];
const hint = reading.textContent;

function read(event) {
  const area = plot.getBoundingClientRect(), x = event.clientX;
  const share = (x - area.left) / area.width;
  cursor.hidden = share < 0 || share > 1;
  if (cursor.hidden) { reading.textContent = hint; return; }
  cursor.style.left = `calc(var(--gutter) + ${share} * (100% - var(--gutter)))`;  // follows a resize
  const place = Math.floor(share * time.dataset.until / time.dataset.width);
  const cells = [...slices[Math.min(place, slices.length - 1)].cells];
  const numbers = cells.map((cell, at) => cell.textContent && `${heads[at]} ${cell.textContent}`);
  const struck = bars.filter((bar) => {
    const box = bar.getBoundingClientRect();
    return box.left <= x && x < box.right;
  });
  reading.textContent = [...numbers, ...struck.map((bar) => bar.dataset.now)].filter(Boolean).join(" · ");
}

for (const drawing of document.querySelectorAll(".piece")) {  // on a narrow screen, scroll to the anomaly
  const frame = drawing.parentElement, marked = drawing.querySelector(".marked");
  if (marked && marked.offsetLeft + marked.offsetWidth > frame.clientWidth) {
    frame.scrollLeft = marked.offsetLeft - frame.clientWidth / 3;
  }
}

time.addEventListener("pointermove", read);
time.addEventListener("pointerdown", read);
time.addEventListener("pointerleave", () => { cursor.hidden = true; reading.textContent = hint; });
"""

SOURCE: Final = f"'sha256-{base64.b64encode(hashlib.sha256(SCRIPT.encode()).digest()).decode()}'"
"""The Content-Security-Policy hash of the script. No other script may run in the page."""
