// Connects quickjs.c with the state machine: `quickjs.c` calls the functions of `dispatch`, and
// they call the state machine. Arguments and results are text. A rejection is thrown as an object
// with a numeric `code`.
import * as machine from "machine.js";
import { toJson } from "pgraft";

const MALFORMED = 100;

const reject = (code, message) => {
  throw { code, message };
};

function parse(payload) {
  if (payload === null) reject(MALFORMED, "malformed: not UTF-8");
  if (!['{', "[", '"'].includes(payload[0])) reject(MALFORMED, "malformed: not JSON");
  let value;
  try {
    value = JSON.parse(payload);
  } catch (error) {
    reject(MALFORMED, `malformed: ${error.message}`);
  }
  if (/\d{16}|\de/i.test(payload)) refuseRounded(payload);
  return value;
}

/// Rejects a number that would come back as another one.
function refuseRounded(json) {
  for (const [token] of json.replace(/\\./g, "").matchAll(/"[^"]*"|\d[\d.e+-]*/gi)) {
    if (token[0] === '"') continue;
    const number = Number(token);
    // Large numbers are printed with an exponent, which PostgreSQL turns into zeros.
    const digits = (text) => text.replace(/\.|e.*/g, "").replace(/0+$/, "");
    if (!Number.isFinite(number) || (/^\d+$/.test(token) && digits(`${number}`) !== digits(token))) {
      reject(MALFORMED, `malformed: JavaScript would round ${token}; send it as a string`);
    }
  }
}

/// Converts a reply to JSON. `undefined` becomes null.
const json = (value) => toJson(value === undefined ? null : value);

const key = (of, payload) => {
  if (!of) return null;
  try {
    return of(parse(payload)) ?? null;
  } catch (error) {
    if (typeof error?.code === "number") return null;
    throw error;
  }
};

globalThis.dispatch = {
  describe: () => [
    machine.name ?? "machine",
    machine.version ?? "0.0.0",
    machine.schema ?? 1,
    machine.migratesFrom ?? machine.schema ?? 1,
    machine.api ?? "",
    machine.keyed ?? false,
  ],
  tables: () =>
    machine.tables ? toJson({ tables: machine.tables.map((it) => ({ key: "text", ...it })) }) : "",
  init: (ctx, config) => machine.init?.(ctx, config === "" ? undefined : parse(config)),
  check: (ctx, from, payload) => machine.check?.(ctx, from, parse(payload)),
  apply: (ctx, from, payload) => json(machine.apply(ctx, from, parse(payload))),
  query: (ctx, request) => json(machine.query(ctx, parse(request))),
  wake: (ctx) => machine.wake?.(ctx),
  effectDone: (ctx, id, reply, error) =>
    machine.effectDone?.(ctx, id, error === null ? { ok: reply } : { error }),
  migrate: (ctx, fromSchema, step) => (machine.migrate?.(ctx, fromSchema, step) ?? "done") === "more",
  commandKey: (payload) => key(machine.commandKey, payload),
  queryKey: (request) => key(machine.queryKey, request),
  invariant: (ctx) => machine.invariant?.(ctx) ?? null,
};
