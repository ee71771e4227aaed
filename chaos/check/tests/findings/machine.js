// Vouchers that expire. The configuration names a mistake, or another correct way to use the timer.
import { emit, reject, sendCommand, setTimer, t, table } from "pgraft";

const vouchers = table("vouchers", 1, t.u32, t.struct({ token: t.string, until: t.date, worth: t.u32 }));
const notes = table("notes", 2, t.string, t.string);
export const name = "built";
export const tables = [vouchers, notes];

const [VALID_MS, STORED, PAID] = [7321, 1, 1];
const is = (variant) => notes.get("variant") === variant;
const wrong = (what) => notes.put("wrong", what);
export const invariant = (ctx) => (ctx.timeMs < 1e12 ? "it is 1970" : notes.get("wrong"));

export function init(ctx, { variant }) {
  notes.put("variant", variant);
  if (ctx.timeMs < 1e12) wrong("created in 1970");
  arm(ctx);
}

function arm(ctx) {
  if (is("forgetful") && PAID > 1) return;
  setTimer(is("periodic") ? ctx.timeMs + 1000 : (vouchers.first()?.[1].until ?? null));
}

export function check(_ctx, from, { issue }) {
  if (Number(from.session) !== 0) throw new Error("check got a session");
  if (issue === 0) reject(101, "worthless");
}

export function apply(ctx, from, { issue, redeem, token }) {
  if (Number(from.session) === 0) wrong("apply got no session");
  if (!/^(tester|client\d+)$/.test(from.principal)) wrong(`the caller is ${from.principal}`);
  if (issue === 0) wrong("check was ignored");
  if (issue !== undefined) {
    const id = Number(notes.get("last") ?? 0) + 1;
    const token = `${id}/${crypto.randomUUID()}`;
    notes.put("last", String(id));
    vouchers.put(id, { token, until: new Date(ctx.timeMs + VALID_MS), worth: issue * STORED });
    if (is("sending")) sendCommand("bank", { pay: PAID });
    if (is("emitting")) emit("paid", PAID);
    arm(ctx);
    return { id, token };
  }
  const found = vouchers.get(redeem);
  if (!found || (token && token !== found.token)) reject(102, "unknown");
  if (+found.until + (is("boundary") ? 1 : 0) <= ctx.timeMs) reject(103, "expired");
  if (+found.until <= ctx.timeMs) wrong("redeemed too late");
  if (found.worth === 0) wrong("redeemed twice");
  if (is("kept")) vouchers.put(redeem, { ...found, worth: 0 });
  else vouchers.delete(redeem);
  arm(ctx);
  return { paid: found.worth * PAID };
}

// Each wake-up deletes only one voucher, so a backlog takes several.
export function wake(ctx) {
  const [id, first] = vouchers.first() ?? [];
  const isOver = first && +first.until + (is("strict") ? 1 : 0) <= ctx.timeMs;
  if (is("failing")) reject(104, "not today");
  if (is("busy") && id > 1) notes.put("woken", String(ctx.index));
  else if (isOver && !is("restless")) vouchers.delete(id);
  arm(ctx);
  if (is("draining") && isOver) {
    notes.put("refunded", String(PAID));
    setTimer(ctx.timeMs);
  }
}

export const query = () => [vouchers.count(), notes.get("refunded")];
