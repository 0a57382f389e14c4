"""The report's CSS. It is inlined, because the file must open without a network."""

from __future__ import annotations

from typing import Final

STYLE: Final = """
:root { color-scheme: light dark; --page: #fff; --ink: #1c2026; --soft: #5b6370; --line: #dfe2e7; --pale: #f4f5f7;
  --ok: #2c6cb0; --fail: #a85b00; --info: #97278a; --bad: #b42318; --good: #1d7a46; --band: #e8a3202e;
  --fault: #f3d9a4; --leader: #2c4a6e; --onleader: #fff; --follower: #b9c6d6; --gutter: 8.5rem; }
@media (prefers-color-scheme: dark) { :root { --page: #14171b; --ink: #e4e7eb; --soft: #9da6b3; --line: #2f353d;
  --pale: #1d2126; --ok: #6ba6e8; --fail: #e39a3f; --info: #dd7fd0; --bad: #ff8a7d; --good: #63c78e;
  --band: #e8a32026; --fault: #6b4d17; --leader: #9cc0ea; --onleader: #14171b; --follower: #44566b; } }
* { box-sizing: border-box; }
body { margin: 0 auto; max-width: 72rem; padding: 2.5rem 1.5rem 4rem; background: var(--page); color: var(--ink);
  font: 1rem/1.5 system-ui, sans-serif; font-variant-numeric: tabular-nums; overflow-wrap: anywhere; }
header p { margin: 0; color: var(--soft); }
h1 { font-size: clamp(1.35rem, 1rem + 1.8vw, 2.1rem); line-height: 1.25; font-weight: 600; margin: .6rem 0 1.6rem;
  padding-left: 1rem; border-left: .35rem solid var(--good); text-wrap: pretty; }
h1.refuted { border-color: var(--bad); } h1.unknown { border-color: var(--fail); }
h2 { font-size: 1.15rem; font-weight: 600; margin: 2.75rem 0 .4rem; }
h3 { font-size: 1rem; font-weight: 600; margin: 1.75rem 0 .4rem; }
p { margin: .4rem 0; max-width: 46rem; } .note, small { color: var(--soft); } .note { font-size: .9rem; }
a { color: var(--ok); } bdi { unicode-bidi: isolate; } code, bdi, pre { font-family: ui-monospace, monospace; font-size: .87em; }
dl.figures { display: grid; grid-template-columns: repeat(auto-fit, minmax(9.5rem, 1fr)); gap: 1rem 1.5rem; margin: 0; }
dl.figures dt { color: var(--soft); font-size: .9rem; } dl.figures dd { margin: 0; font-size: 1.5rem; line-height: 1.3; }
bdi.words { font: inherit; }
figure { margin: .75rem 0 0; }
.panel { display: grid; grid-template-columns: var(--gutter) minmax(0, 1fr); margin-top: .3rem; }
.name { position: relative; padding-right: .6rem; text-align: right; font-size: .85rem; line-height: 1.5rem; }
.name > span:first-child { display: block; }
.name > em { font-style: normal; position: absolute; right: .6rem; top: 50%; translate: 0 -50%; line-height: 1.2; white-space: nowrap; }
.name small { display: block; font-size: .75rem; }
.name > span[style] { position: absolute; right: .6rem; translate: 0 -50%; color: var(--soft); font-size: .75rem;
  line-height: 1; white-space: nowrap; }
.plot { position: relative; border-bottom: 1px solid var(--line); overflow: hidden; }
.plot.lane { height: 1.5rem; border: 0; background: var(--pale); }
.plot.tall { height: 15rem; } .plot.middle { height: 7rem; } .plot.low { height: 2.6rem; }
.plot > * { position: absolute; top: 0; height: 100%; } .plot svg { width: 100%; left: 0; }
.band { background: var(--band); min-width: 1px; } .tick { border-left: 1px solid var(--line); }
.faults .band { display: none; }
.scale { position: relative; height: 1.4rem; font-size: .75rem; color: var(--soft); }
.scale span { position: absolute; top: .25rem; translate: -50% 0; white-space: nowrap; } .scale span:first-child { translate: 0 0; }
.fault, .role { font-size: .75rem; font-weight: 400; line-height: 1.5rem; padding: 0 .35rem; overflow: hidden;
  overflow-wrap: normal; min-width: 2px; }
.role::before { content: ""; display: inline-block; } .role span { display: inline-block; white-space: nowrap; }
.plot.lane.faults { display: grid; grid-template-columns: minmax(0, 1fr); height: auto; min-height: 1.5rem; }
.faults > .fault { height: .7rem; padding: 0; background: var(--fault); border-left: 2px solid var(--fail); }
.faults > .recovery { height: .7rem; pointer-events: none;
  background: repeating-linear-gradient(135deg, var(--fail) 0 1px, transparent 1px 4px); }
.faults > .caption { position: relative; grid-area: 1/1; height: auto; padding-top: .75rem; font: .75rem/1.3 system-ui, sans-serif; }
.plot > .role { padding: 0; } .role span { padding-left: .35rem; }
.leader { background: var(--leader); color: var(--onleader); border-right: 1px solid var(--page); }
.plot > .follower { top: 40%; height: 20%; background: var(--follower); }
.plot > .candidate { top: 25%; height: 50%; border: 1px solid var(--leader); }
.plot > .down { top: 50%; height: 0; border-top: 2px dotted var(--bad); }
.other { border: 1px solid var(--soft); }
path { fill: none; stroke-width: 1.5; vector-effect: non-scaling-stroke; stroke-linejoin: round; }
.grid { stroke: var(--line); stroke-width: 1; }
.point { stroke-width: 2.5; stroke-linecap: round; } .point.ok { stroke: var(--ok); }
.depth0 { opacity: .3; } .depth1 { opacity: .55; } .depth2 { opacity: .85; }
.point.fail { stroke: var(--fail); stroke-width: 3.5; stroke-linecap: square; opacity: .7; }
.point.few { stroke-width: 6; }
.median, .slow { stroke: var(--ink); stroke-linecap: round; stroke-width: 2; } .slow { stroke-width: 1.5; stroke-dasharray: 1 4; }
.area { stroke: none; } .area.ok { fill: var(--ok); } .area.fail { fill: var(--fail); } .area.info { fill: var(--info); }
.key { display: flex; flex-wrap: wrap; gap: .2rem 1.3rem; padding: 0; margin: .4rem 0; list-style: none; font-size: .85rem; color: var(--soft); }
.key svg, .key .plot { display: inline-block; width: 1.6rem; height: .8rem; margin-right: .4rem; vertical-align: -.1rem; border: 0; }
.wide { overflow-x: auto; } table { border-collapse: collapse; margin: .6rem 0; font-size: .92rem; }
th, td { text-align: left; vertical-align: top; padding: .35rem 1.4rem .35rem 0; border-bottom: 1px solid var(--line); overflow-wrap: normal; }
td.text { overflow-wrap: anywhere; min-width: 12rem; } th { font-weight: 500; color: var(--soft); } .figure { text-align: right; white-space: nowrap; }
details { margin: .6rem 0; font-size: .92rem; } summary { cursor: pointer; color: var(--soft); width: fit-content; }
.violation { border-left: .2rem solid var(--bad); padding-left: 1rem; margin: 1.2rem 0 2rem; }
.piece { display: grid; gap: .3rem .2rem; width: max-content; min-width: 100%; padding: .6rem 0; }
.piece > i { grid-column: 1/-1; border-top: 1px solid var(--line); margin-top: -.2rem; }
.process { grid-column: 1; position: sticky; left: 0; z-index: 1; background: var(--page); padding-right: .8rem; font-size: .85rem; display: flex; align-items: center; color: var(--soft); }
.deed { border: 1px solid var(--ok); border-radius: .25rem; padding: .2rem .5rem; background: var(--pale); white-space: nowrap; line-height: 1.35; font-size: .9rem; }
.deed > * { display: block; } .deed small { font-size: .72rem; }
.deed.info { border-style: dashed none dashed dashed; border-color: var(--info); border-radius: .25rem 0 0 .25rem; }
.deed.fail { border-style: dotted; border-color: var(--fail); }
header > p.why { color: var(--ink); margin: -.8rem 0 1.6rem; max-width: none; }
.deed.marked { border: 2px solid var(--bad); } .deed strong { color: var(--bad); font-size: .75rem; } .deed strong::before { content: "✗ "; }
.deed b { font-size: .8rem; } .deed .aside { color: var(--soft); }
.deed .element { color: var(--bad); font-weight: 700; text-decoration: underline; }
.anomalies { margin: -.6rem 0 1.6rem; } .anomalies td:first-child { white-space: nowrap; font-weight: 600; }
.cycle { display: block; direction: ltr; font: 13px ui-monospace, monospace; fill: var(--ink); }
.cycle text { white-space: pre; } .cycle rect { fill: var(--page); stroke: var(--follower); }
.cycle .involved rect, .cycle .title rect { fill: var(--pale); stroke: var(--soft); }
.cycle .title text, .cycle .element, .cycle .kind { font-weight: 700; } .cycle .aside text, .cycle .about { fill: var(--soft); }
.cycle .element { fill: var(--bad); text-decoration: underline; } .cycle .about { font-size: 11px; }
.edge { color: var(--soft); } .edge.ww { color: var(--fail); } .edge.wr { color: var(--info); } .edge.rw { color: var(--ok); }
.edge path { stroke: currentColor; stroke-width: 1.75; } .edge polygon, .edge text { fill: currentColor; }
.edge.realtime path { stroke-dasharray: 6 4; } .edge.omitted path { stroke-dasharray: 1 5; stroke-linecap: round; }
ol.edges { max-width: 56rem; margin: .6rem 0; padding-left: 2.4rem; } ol.edges li { margin: .25rem 0; }
pre { background: var(--pale); padding: .8rem 1rem; white-space: pre-wrap; user-select: all; border-radius: .25rem; }
.time { position: relative; }
#cursor { position: absolute; top: 0; bottom: 0; width: 0; border-left: 1px solid var(--ink); opacity: .5; pointer-events: none; }
#reading { position: sticky; z-index: 2; bottom: 0; margin: 0; max-width: none; padding: .5rem 0; min-height: 2.5rem; background: var(--page); border-top: 1px solid var(--line); font-size: .85rem; }
@media (max-width: 40rem) { :root { --gutter: 5.6rem; } body { padding: 1.25rem 1rem 3rem; }
  .name { font-size: .75rem; padding-right: .4rem; } .name > span[style], .name > em { right: .4rem; } .scale span:nth-child(even) { display: none; } }
@media print { :root { color-scheme: light; } body { max-width: none; padding: 0; font-size: 10pt; print-color-adjust: exact; -webkit-print-color-adjust: exact; }
  #cursor, #reading { display: none; } .process { position: static; } .piece { zoom: .8; } figure, tr, .violation { break-inside: avoid; } h2, h3 { break-after: avoid; } .wide { overflow: visible; } }
"""
