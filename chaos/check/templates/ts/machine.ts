// The state machine {{name}}: counts the items in a stock. Replace it with your own.
import { type Caller, type Context, emit, reject, t, table } from "pgraft";

export const name = "{{name}}";
export const version = "0.1.0";
// Each request uses only one item, which lets `pgraft machine check` work faster.
export const keyed = true;

const MALFORMED = 100;
const NOT_ENOUGH = 101;
const TOO_MUCH = 102;
const AMOUNT_MAX = 1_000_000_000;

const items = table("items", 1, t.struct({ what: t.string }), t.struct({ amount: t.u32, changed: t.date }));
export const tables = [items];

// A client can send any JSON, so these fields are unknown until they are checked.
type Change = { what?: unknown; amount?: unknown };
type Command = { put?: Change; take?: Change };
type Query = { get?: unknown };

function checkedName(what: unknown): string {
  return typeof what === "string" ? what : reject(MALFORMED, "malformed: an item needs a name");
}

function checkedChange({ put, take }: Command): { what: string; change: number } {
  const { what, amount } = put ?? take ?? {};
  if ((put && take) || typeof amount !== "number" || !Number.isInteger(amount) || amount < 0) {
    reject(MALFORMED, "malformed: put or take a whole amount");
  }
  return { what: checkedName(what), change: put ? amount : -amount };
}

const amountOf = (what: string): number => items.get({ what })?.amount ?? 0;

export function apply(_ctx: Context, _from: Caller, command: Command): number {
  const { what, change } = checkedChange(command);
  const amount = amountOf(what) + change;
  if (amount < 0) reject(NOT_ENOUGH, "there is not so much of it");
  if (amount > AMOUNT_MAX) reject(TOO_MUCH, "that would be too much");
  if (amount === 0) items.delete({ what });
  else items.put({ what }, { amount, changed: new Date() });
  emit(what, amount);
  return amount;
}

export const query = (_ctx: Context, request: Query): number => amountOf(checkedName(request.get));

// The tests use the functions below.

export const commandKey = (command: Command): string => checkedChange(command).what;

export const queryKey = (request: Query): string => checkedName(request.get);

export function invariant(): string | null {
  for (const [{ what }, { amount }] of items.rows()) {
    if (amount === 0) return `there is a row for ${what}, but nothing of it`;
  }
  return null;
}
