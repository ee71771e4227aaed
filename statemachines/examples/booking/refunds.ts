// The second version of the seat booking. It adds refunds, and a table of the customers' credit.
import { type Caller, type Context, reject, t, table } from "pgraft";
import * as seats from "./seats.ts";

export { invariant, name, query, wake } from "./seats.ts";
export const version = "1.1.0";

const NOT_SOLD = 103;

const credits = table("credits", 3, t.struct({ customer: t.string }), t.struct({ cents: t.i64 }));
export const tables = [...seats.tables, credits];

export function apply(ctx: Context, from: Caller, command: seats.Command & { refund?: unknown }): object {
  if (command.refund === undefined) return seats.apply(ctx, from, command);
  const seat = seats.checkedSeat(command.refund);
  const { customer, cents } = seats.sales.get({ seat }) ?? reject(NOT_SOLD, "the seat is not sold");
  const credit = cents + (credits.get({ customer })?.cents ?? 0n);
  credits.put({ customer }, { cents: credit });
  seats.sales.delete({ seat });
  return { credit };
}
