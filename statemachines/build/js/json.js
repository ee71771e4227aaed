// Converts between JSON and values, and refuses whatever would come back as something else.
import { isTypeScript } from "pgraft:project";
import { kindOf, refuse, show } from "./errors.js";

/** @type {(why: string) => never} */
function malformed(why) {
  throw { code: 100, message: `malformed: ${why}` };
}

/** Reads a command, a query or a configuration. @param {Data} payload */
export function parse(payload) {
  if (typeof payload !== "string") malformed("not UTF-8");
  if (!'{["'.includes(payload[0])) malformed("not JSON");
  let value;
  try {
    value = JSON.parse(payload);
  } catch (error) {
    malformed(/** @type {Error} */ (error).message);
  }
  if (/\d(?:[\d.]{15}|[eE])/.test(payload)) {
    for (const [token] of payload.replace(/\\./g, "").matchAll(/"[^"]*"|\d[\d.e+-]*/gi)) {
      if (token[0] !== '"' && isRounded(token)) malformed(`JavaScript would round ${token}; send it as a string`);
    }
  }
  return value;
}

/** The significant digits of a number. @param {string} text */
const digits = (text) => text.replace(/\.|e.*/gi, "").replace(/^0+|0+$/g, "");

/** @param {string} token */
function isRounded(token) {
  const [number, given] = [Number(token), digits(token)];
  if (digits(`${number}`) === given) {
    // 1700000000123000000 prints as it was given, but `BigInt` shows that it now ends in 064.
    // Released machines in JavaScript accept such numbers.
    const isChecked = isTypeScript && /^\d+(\.0+)?$/.test(token);
    return isChecked && BigInt(token.split(".")[0]) !== BigInt(number);
  }
  // Some programs print every fraction with 17 digits, such as 0.10000000000000001.
  return Number.isInteger(number) || digits(number.toPrecision(17)) !== given;
}

/** UTF-8 cannot contain half of a character. @param {string} what @param {string} text */
export function wellFormed(what, text) {
  if (text.isWellFormed()) return text;
  throw new TypeError(`${what} contains half of a surrogate pair; cut strings with [...text], or call toWellFormed()`);
}

const PLAIN = new Set(["Object", "Array", "String", "Number", "Boolean", "Null", "Undefined"]);

/** A replacer for `JSON.stringify`. @this {any} @param {string} name @param {unknown} part */
function exact(name, part) {
  wellFormed("the name of a field", name);
  if (typeof part === "string") return wellFormed(`the string in "${name}"`, part);
  const isMethod = typeof part === "function" && !Array.isArray(this);
  const isLost = typeof part === "number" ? !Number.isFinite(part) : part === null && this[name] instanceof Date;
  if (!isLost && (isMethod || PLAIN.has(kindOf(part)))) return part;
  const remedy = part instanceof Promise ? "await it" : "convert it first";
  throw new TypeError(`JSON cannot contain ${show(this[name]).slice(0, 80)} (in "${name}"); ${remedy}`);
}

/** Like `exact`, with big integers and bytes. @this {any} @param {string} name @param {unknown} part */
function extended(name, part) {
  if (typeof part === "bigint") return JSON.rawJSON(`${part}`);
  return part instanceof Uint8Array ? { hex: part.toHex() } : exact.call(this, name, part);
}

/** @param {unknown} value @param {typeof exact} replacer */
function stringify(value, replacer) {
  if (Number.isFinite(value) || value === null) return String(value);
  // A replacer is slow, and every value that needs it leaves one of these traces.
  try {
    const json = JSON.stringify(value);
    if (!json.includes("null") && !json.includes("{}") && !json.includes('{"0":') && !json.includes("\\ud")) return json;
  } catch {
    // The replacer converts the value or names it.
  }
  return JSON.stringify(value, replacer) ?? refuse("the value", "data", value);
}

/** @type {typeof import("pgraft").toJson} */
export const toJson = (value) => stringify(value, exact);

/** The JSON of a reply, an event or a command. @param {unknown} value */
export const toMessage = (value) => stringify(value ?? null, extended);
