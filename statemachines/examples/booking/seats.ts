// A seat booking. A hold reserves a seat for two hours, and its token buys the seat.
import BigNumber from "bignumber.js";
import { type Caller, type Context, reject, setTimer, t, table } from "pgraft";

export const name = "booking";
export const version = "1.0.0";

const HOLD_MS = 2 * 60 * 60 * 1000;
const SEATS = 500;
const NET_CENTS = 4990;
const WITH_TAX = "1.19";
const [MALFORMED, TAKEN, NOT_HELD] = [100, 101, 102];

const Seat = t.struct({ seat: t.u32 });
const holds = table("holds", 1, Seat, t.struct({ customer: t.string, token: t.string, until: t.date }));
export const sales = table("sales", 2, Seat, t.struct({ customer: t.string, cents: t.i64 }));
export const tables = [holds, sales];

// A client can send any JSON, so the fields are unknown until they are checked.
export type Command = { hold?: unknown; customer?: unknown; buy?: unknown; token?: unknown };

export function checkedSeat(seat: unknown): number {
  const isValid = typeof seat === "number" && Number.isInteger(seat) && seat >= 1 && seat <= SEATS;
  return isValid ? seat : reject(MALFORMED, `a seat is a number from 1 to ${SEATS}`);
}

function hold(ctx: Context, seat: number, customer: unknown): object {
  if (typeof customer !== "string") reject(MALFORMED, "a hold needs a customer");
  if (holds.has({ seat }) || sales.has({ seat })) reject(TAKEN, "the seat is taken");
  const token = crypto.randomUUID();
  const until = new Date(ctx.timeMs + HOLD_MS);
  if (!holds.first()) setTimer(until);
  holds.put({ seat }, { customer, token, until });
  return { seat, token };
}

function buy(ctx: Context, seat: number, token: unknown): object {
  const held = holds.get({ seat });
  if (!held || held.token !== token || +held.until <= ctx.timeMs) reject(NOT_HELD, "this token holds no such seat");
  const cents = BigInt(new BigNumber(NET_CENTS).times(WITH_TAX).toFixed(0));
  sales.put({ seat }, { customer: held.customer, cents });
  holds.delete({ seat });
  return { sold: seat, cents };
}

export function apply(ctx: Context, _from: Caller, command: Command): object {
  if (command.hold !== undefined) return hold(ctx, checkedSeat(command.hold), command.customer);
  return buy(ctx, checkedSeat(command.buy), command.token);
}

export function wake(ctx: Context): void {
  const later: number[] = [];
  for (const [key, { until }] of holds.rows().toArray()) {
    if (+until <= ctx.timeMs) holds.delete(key);
    else later.push(+until);
  }
  setTimer(later.length > 0 ? Math.min(...later) : null);
}

export const query = (): object => ({ free: SEATS - holds.count() - sales.count() });

export function invariant(): string | undefined {
  const both = holds.rows().find(([key]) => sales.has(key));
  return both && `seat ${both[0].seat} is sold, but still held`;
}
