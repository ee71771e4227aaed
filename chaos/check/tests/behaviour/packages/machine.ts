// Uses packages from npm, and reads the rows of the template with a renamed and a new field.
import { Decimal } from "decimal.js";
import { type Caller, type Context, storage, t, table } from "pgraft";
import { v4, v5, v7, validate } from "uuid";
import * as z from "zod";

const item = t.struct({ count: t.u64.alias("amount"), changed: t.date, price: t.string.default("0.1") });
const items = table("items", 1, t.struct({ what: t.string }), item);
export const tables = [items];

const Command = z.object({ what: z.string() });

export async function apply(_ctx: Context, _from: Caller, command: unknown) {
  const { what } = Command.parse(command);
  const row = items.get({ what });
  // @ts-expect-error The types refuse this, and so does the module.
  if (!row) return storage.put(what, 1);
  const ids = [v4(), v7(), v5(what, v5.URL)];
  return [new Decimal(row.price).times(`${row.count}`), await z.boolean().parseAsync(ids.every(validate))];
}
