// The state of the page: the data, the time span in view, the selected operation, and the colours.

const root = document.documentElement;
const id = (name) => document.getElementById(name);
window.addEventListener("error", (event) => {
  root.dataset.state = `failed: ${event.message}`;
});

const data = JSON.parse(id("data").textContent);
const OUTCOMES = ["ok", "rejected", "failed", "unknown"];
const isDatabase = document.body.classList.contains("database");
const [NODE, CLIENT] = isDatabase ? ["server", "session"] : ["node", "client"];
const SIGN = isDatabase ? "T" : "#";
const CALLS = isDatabase ? ["write", "read", "read on a standby"]
  : ["command", "query", "stale query"];
const DATABASE_ROLES = { leader: "primary", follower: "standby", down: "no success" };
// Jepsen's histories name no servers.
const target = (one, word) =>
  (isDatabase && one.node === "0" ? "" : ` ${word} ${NODE} ${one.node}`);
const end = Math.max(data.end_us, 1000);

const operations = data.operations.map((row) => {
  const [op, lane, client, node, machine, says, reply, call, outcome, from, to, index, bad] = row;
  const text = (place) => data.texts[place];
  return {
    op, lane, call, outcome, from, to, index, bad: bad === 1, client: text(client),
    node: text(node), machine: text(machine), says: text(says), reply: text(reply),
  };
});
const faults = data.faults.map(([number, says, from, to]) => ({ number, says, from, to }));
const rolePeriods = data.role_periods.map(([node, term, role, from, to]) => ({
  node, term, role, from, to,
}));
const offenders = operations.filter((one) => one.bad);
const lanes = Array.from({ length: data.lanes }, () => []);
for (const one of operations) lanes[one.lane].push(one);

// The findings in order of time: the operations that show the failure or, if there are none, the
// violations.
const findings = (offenders.length > 0
  ? offenders.map((one) => ({ from: one.from, to: one.to, one }))
  : data.violations.map(([at]) => ({ from: at, to: at, one: null }))
).sort((a, b) => a.from - b.from);

const view = { from: 0, to: end };
let selected = offenders.at(-1) ?? null;
let hovered = null;

// Shows this time span, or the nearest one that lies within the run and has at least 20
// microseconds.
const show = (from, to) => {
  const width = Math.min(Math.max(to - from, 20), end * 1.02);
  const middle = (from + to) / 2;
  const least = -end * 0.01;
  view.from = Math.min(Math.max(middle - width / 2, least), end * 1.01 - width);
  view.to = view.from + width;
  redraw();
};
const showAll = () => show(-end * 0.01, end * 1.01);
const showFailure = () =>
  (findings.length > 0 ? show(data.window_us[0], data.window_us[1]) : showAll());

let colours = new Map();
const colour = (name) => {
  if (!colours.has(name)) {
    colours.set(name, getComputedStyle(root).getPropertyValue(`--${name}`).trim());
  }
  return colours.get(name);
};

const atTime = (us, step) => {
  const digits = step >= 1e6 ? 0 : Math.min(6, Math.ceil(-Math.log10(step / 1e6) - 1e-9));
  return `${(us / 1e6).toFixed(digits)} s`;
};
const took = (us) => {
  if (us < 1e3) return `${Math.round(us)} µs`;
  if (us < 1e6) return `${(us / 1e3).toFixed(us < 1e4 ? 2 : 1)} ms`;
  return `${(us / 1e6).toFixed(2)} s`;
};
// The distance between grid lines: 1, 2 or 5 times a power of ten, so that about `count` lines fit.
const roundStep = (width, count) => {
  const rough = width / Math.max(count, 1);
  const ten = 10 ** Math.floor(Math.log10(rough));
  return [1, 2, 5, 10].map((digit) => digit * ten).find((step) => step >= rough);
};
const answer = (one) => (one.reply === "" ? OUTCOMES[one.outcome] : one.reply);
