// Turns values and exceptions into messages.
import { files, places } from "pgraft:project";

/** The name of a value's built-in class, such as "Map". @param {unknown} value */
export const kindOf = (value) => Object.prototype.toString.call(value).slice(8, -1);

/** A value for people. @type {(value: unknown, depth?: number) => string} */
export function show(value, depth = 0) {
  if (typeof value === "string") return JSON.stringify(value);
  if (typeof value === "bigint") return `${value}n`;
  if (typeof value === "function") return `[Function ${value.name}]`;
  if (typeof value !== "object" || value === null) return String(value);
  if (value instanceof Error || value instanceof RegExp) return String(value);
  if (value instanceof Date) return value.toJSON() ?? "Invalid Date";
  const kind = kindOf(value);
  if (depth > 3) return `[${kind}]`;
  if ("toJSON" in value && typeof value.toJSON === "function") return show(value.toJSON(), depth + 1);
  const name = kind === "Object" || kind === "Array" ? "" : `${kind} `;
  const isList = Array.isArray(value) || [Map, Set, Uint8Array].some((type) => value instanceof type);
  const all = Iterator.from(isList ? /** @type {Iterable<any>} */ (value) : Object.entries(value));
  const parts = all.take(101).toArray().map((part, place) => {
    if (place === 100) return "...";
    return isList ? show(part, depth + 1) : `${part[0]}: ${show(part[1], depth + 1)}`;
  });
  return isList ? `${name}[${parts.join(", ")}]` : `${name}{${parts.join(", ")}}`;
}

/** @type {(what: string, wanted: string, value: unknown) => never} */
export function refuse(what, wanted, value) {
  throw new TypeError(`${what} must be ${wanted}, not ${show(value).slice(0, 80)}`);
}

/** Finds a place of the bundle in the sources. @type {(all: string, line: string, column: string) => string} */
function inSources(all, line, column) {
  const start = places.indexOf(`;${line} `);
  if (start < 0) return all;
  const [, ...words] = places.slice(start, places.indexOf(";", start + 1)).split(" ");
  const parts = words.map((word) => word.split(",").map(Number));
  const [, file, sourceLine] = parts.findLast(([from]) => from <= Number(column)) ?? parts[0];
  return `${files[file]}:${sourceLine}`;
}

/** @param {any} error */
const framesOf = (error) => String(error?.stack ?? "").replace(/pgraft:machine:(\d+):(\d+)/g, inSources).split("\n");

/** @param {string} frame */
const isInSources = (frame) => /:\d/.test(frame) && !frame.includes("pgraft:");

/** @type {Set<string>} */
const warnings = new Set();

/** Whether the top level of a package is running, which its user cannot change. @param {string} what */
export function loadsPackage(what) {
  const all = framesOf(new Error());
  // With this function, esbuild runs a file in CommonJS.
  const end = all.findIndex((frame) => frame.includes("at __require"));
  const frames = (end < 0 ? all : all.slice(0, end)).filter(isInSources);
  const names = frames.map((frame) => /.*node_modules\/((@[^/]+\/)?[^/]+)/.exec(frame)?.[1]);
  if (names.length === 0 || names.includes(undefined)) return false;
  const warning = `the package ${names.at(-1)} uses ${what} while it loads, and gets the same value in each build`;
  if (!warnings.has(warning)) pgraftHost.log(1, warning);
  warnings.add(warning);
  return true;
}

/** The message and the places of an exception. A client gets the first 512 bytes. @param {any} error */
export function explain(error) {
  const known = [...new Set(framesOf(error))].filter(isInSources);
  const own = known.filter((frame, place) => place === 0 || !frame.includes("node_modules/"));
  return [show(error).replace(/\s+/g, " ").slice(0, 300), ...own].join("\n").toWellFormed();
}

/** The code and message of an exception that rejects a request. @type {typeof pgraftHost.rejection} */
export function rejection(/** @type {any} */ error) {
  const code = error?.code;
  if (typeof code !== "number" || code !== code >>> 0 || code < 100) return null;
  const message = error.message ?? "";
  return [code, (typeof message === "string" ? message : show(message)).toWellFormed()];
}
