// A correct machine whose replies depend on every input.
import { reject, setTimer, t, table } from "pgraft";

const tokens = table("tokens", 1, t.string, t.unit);
const count = table("count", 2, t.unit, t.i32);
export const name = "inputs";
export const tables = [tokens, count];

export const check = (_ctx, from) => from.principal !== "nobody";
export const query = (ctx) => [ctx, Math.random(), Date.now(), tokens.count({ after: undefined })];
export const invariant = () => (tokens.count() === (count.get(null) ?? 0) ? null : "the count is wrong");

export function apply(ctx, from, { use }) {
  count.put(null, (count.get(null) ?? 0) + (use ? -1 : 1));
  if (use) return tokens.delete(use) || reject(101, "no such token");
  const token = crypto.randomUUID();
  tokens.put(token, null);
  setTimer(ctx.timeMs + 86_400_000);
  return { token, ctx, from };
}

export function wake() {
  for (const it of tables) it.deleteRange({});
}
