// A rate limiter with a sliding window for each caller. Its inputs are the caller, the time in `check` and
// `apply`, random ids, a configuration, and a timer of a day.
import { type Caller, type Context, reject, setTimer, t, table } from "pgraft";

export const name = "limiter";
export const version = "1.0.0";

const DAY_MS = 86_400_000;

const settings = table("settings", 1, t.unit, t.struct({ limit: t.u32, windowMs: t.u32 }));
// The requests that may still be within the window, with their costs.
const grants = table("grants", 2, t.struct({ who: t.string, at: t.u64, id: t.string }), t.u32);
// The sum of each caller's grants.
const sums = table("sums", 3, t.string, t.u32);
// The last requests that each caller has been granted and has not given back.
const audit = table("audit", 4, t.string, t.list(t.struct({ at: t.f64, id: t.string, cost: t.u32 })));
export const tables = [settings, grants, sums, audit];

type Settings = { limit: number; windowMs: number };
type Grant = { who: string; at: number; id: string };
type Command = { request: number } | { refund: Grant };

export const init = (_ctx: Context, config: Settings): void => settings.put(null, config);

const current = (): Settings => settings.get(null) ?? reject(100, "there is no configuration");

const expired = (who: string, now: number) =>
  grants.rows({ within: { who }, through: { who, at: BigInt(now - current().windowMs) } }).toArray();

const used = (who: string, now: number): number =>
  expired(who, now).reduce((sum, [, cost]) => sum - cost, sums.get(who) ?? 0);

function add(who: string, cost: number): void {
  const sum = (sums.get(who) ?? 0) + cost;
  if (sum === 0) sums.delete(who);
  else sums.put(who, sum);
}

function prune(who: string, now: number): void {
  for (const [key, cost] of expired(who, now)) {
    grants.delete(key);
    add(who, -cost);
  }
}

export function check({ timeMs }: Context, { principal }: Caller, command: Command): Command {
  if ("request" in command && used(principal, timeMs) + command.request > current().limit) {
    reject(101, `too many requests since ${timeMs - current().windowMs}`);
  }
  return command;
}

function request(who: string, at: number, cost: number): Grant {
  const id = crypto.randomUUID();
  prune(who, at);
  grants.put({ who, at: BigInt(at), id }, cost);
  add(who, cost);
  audit.put(who, [...(audit.get(who) ?? []).slice(-current().limit), { at, id, cost }]);
  setTimer(at - (at % DAY_MS) + DAY_MS);
  return { who, at, id };
}

function refund({ who, at, id }: Grant): number {
  const key = { who, at: BigInt(at), id };
  const cost = grants.get(key) ?? reject(102, "there is no such grant");
  grants.delete(key);
  add(who, -cost);
  audit.put(who, (audit.get(who) ?? []).filter((it) => it.id !== id));
  return cost;
}

export function apply(ctx: Context, from: Caller, command: Command): Grant | number {
  check(ctx, from, command);
  return "request" in command ? request(from.principal, ctx.timeMs, command.request) : refund(command.refund);
}

// At midnight, the expired grants of idle callers are deleted.
export function wake({ timeMs }: Context): void {
  for (const [who] of sums.rows().toArray()) prune(who, timeMs);
}

export const query = (ctx: Context): unknown => ({
  ctx,
  sample: Math.random(),
  used: sums.rows().map(([who]) => [who, used(who, Date.now())]).toArray(),
});

export function invariant(): string | null {
  const { limit, windowMs } = current();
  for (const [who, last] of audit.rows()) {
    const sum = grants.rows({ within: { who } }).reduce((all, [, cost]) => all + cost, 0);
    if (sums.get(who) !== (sum || undefined)) return `the grants of ${who} cost ${sum}, not ${sums.get(who)}`;
    const within = (end: number): number =>
      last.reduce((all, { at, cost }) => (at <= end && end - at < windowMs ? all + cost : all), 0);
    if (last.some(({ at }) => within(at) > limit)) return `${who} got more than ${limit} within one window`;
  }
  return sums.rows().every(([who]) => audit.has(who)) ? null : "a caller without requests has a sum";
}
