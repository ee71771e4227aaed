// Connects engine/glue.c with the state machine: it calls the functions of `dispatch`, which call
// the state machine and check its results.
import * as exported from "pgraft:machine";
import { kindOf, refuse, rejection } from "./errors.js";
import { parse, toJson, toMessage } from "./json.js";
import { text } from "./storage.js";
import { describe } from "./table.js";

const host = pgraftHost;
const machine = { ...exported };

/** Runs `work` and all jobs that it starts. Returns its awaited result. @param {() => any} work */
function settled(work) {
  /** @type {unknown[]} */
  const failures = [];
  /** @type {any} */
  let result;
  try {
    result = work();
    if (typeof result?.then === "function") {
      Promise.resolve(result).then((value) => (result = value), (error) => failures.push(error));
    }
  } catch (error) {
    failures.push(error);
  }
  try {
    host.finishJobs();
  } catch (error) {
    failures.push(error);
  }
  if (failures.length > 0) throw failures[0];
  return result;
}

/** Calls an exported function, if it exists. @param {string} name @param {unknown[]} given */
function call(name, given) {
  if (machine[name] === undefined) return undefined;
  const result = settled(() => machine[name].apply(undefined, given));
  if (typeof result !== "object" && typeof result !== "function") return result;
  if (result instanceof Error) refuse(`the result of ${name}`, "data (throw an error, or call reject)", result);
  // The code of a generator has not run.
  if (/Generator|Function/.test(kindOf(result))) refuse(`the result of ${name}`, "data", result);
  return result;
}

/** @param {string} name @param {unknown[]} given */
function reply(name, ...given) {
  if (machine[name] === undefined) refuse(`the export ${name}`, "a function", undefined);
  const result = call(name, given);
  // A getter or `toJSON` can start jobs, too.
  return typeof result === "object" ? settled(() => toMessage(result)) : toMessage(result);
}

/** @param {string} name @param {Data} payload */
function key(name, payload) {
  try {
    const found = call(name, [parse(payload)]) ?? null;
    return found === null ? null : text(`the result of ${name}`, found);
  } catch (error) {
    if (rejection(error)) return null;
    throw error;
  }
}

/**
 * The result of `check` is not used, so it can be the validated command. But a result that its
 * author may have meant as a refusal must not accept the command.
 * @param {any} result @param {Data} payload
 */
function looksLikeRefusal(result, payload) {
  if (typeof result === "string") return result !== parse(payload);
  if (!result?.error) return result === false;
  const command = parse(payload);
  const isSameError = JSON.stringify(result.error) === JSON.stringify(command.error);
  return !isSameError || !Object.keys(command).every((it) => it in result);
}

/** @type {Record<string, (...given: any[]) => unknown>} */
const functions = {
  init: (ctx, config) => machine.init && call("init", [ctx, config === "" ? undefined : parse(config)]),
  check(ctx, from, payload) {
    const result = machine.check && call("check", [ctx, from, parse(payload)]);
    if (looksLikeRefusal(result, payload)) refuse("the result of check", "nothing (call reject to refuse)", result);
  },
  apply: (ctx, from, payload) => reply("apply", ctx, from, parse(payload)),
  query: (ctx, request) => reply("query", ctx, parse(request)),
  wake: (ctx) => call("wake", [ctx]),
  effectDone: (ctx, id, ok, error) => call("effectDone", [ctx, id, error === null ? { ok } : { error }]),
  migrate(ctx, fromSchema, step) {
    const result = call("migrate", [ctx, fromSchema, step]) ?? "done";
    if (result !== "more" && result !== "done") refuse("the result of migrate", '"more" or "done"', result);
    return result === "more";
  },
  commandKey: (payload) => key("commandKey", payload),
  queryKey: (request) => key("queryKey", request),
  invariant(ctx) {
    const result = call("invariant", [ctx]) ?? null;
    if (typeof result === "string") return result.toWellFormed();
    return result === null ? null : refuse("the result of invariant", "nothing, or the violation as a string", result);
  },
};

for (const name in functions) {
  const isMissing = machine[name] === undefined && (name !== "apply" || machine.query !== undefined);
  if (!isMissing && typeof machine[name] !== "function") refuse(`the export ${name}`, "a function", machine[name]);
}

/** @param {string} name @param {string} preset @param {number} bytesMax */
function exportedText(name, preset, bytesMax) {
  const value = text(`the export ${name}`, machine[name] ?? preset);
  return host.encode(value).length <= bytesMax ? value : refuse(name, `at most ${bytesMax} bytes long`, value);
}

/** @param {string} name @param {number} preset @param {number} max */
function exportedNumber(name, preset, max) {
  const value = machine[name] ?? preset;
  return Number.isInteger(value) && value >= 0 && value <= max ? value : refuse(name, `from 0 to ${max}`, value);
}

const schema = exportedNumber("schema", 1, 2 ** 32 - 1);
const { keyed = false, tables, oldTables = [] } = machine;
const manifest = [
  exportedText("name", "machine", 64),
  exportedText("version", "0.0.0", 64),
  schema,
  exportedNumber("migratesFrom", schema, schema),
  exportedText("api", "", 64 << 10),
  typeof keyed === "boolean" ? keyed : refuse("keyed", "true or false", keyed),
];

host.dispatch = { ...functions, describe: () => manifest };
host.tables = tables ? toJson({ tables: describe("tables", tables), old_tables: describe("oldTables", oldTables) }) : "";
