// Adds the global objects that packages expect and QuickJS lacks.
import { isTypeScript } from "pgraft:project";
import { parseDate } from "./dates.js";
import { explain, kindOf, loadsPackage, refuse, rejection, show } from "./errors.js";

const host = pgraftHost;
Object.assign(host, { explain, loadsPackage, parseDate, rejection });
// The frames of packages and of pgraft must not displace those of the machine.
Object.assign(Error, { stackTraceLimit: 32 });
Math.random = host.random;

/** @param {unknown} part */
const printed = (part) => (typeof part === "string" ? part : part instanceof Error ? explain(part) : show(part));

/** @type {(level: number) => (...parts: unknown[]) => void} */
const logger = (level) => (...parts) => {
  if (typeof parts[0] === "string") {
    parts[0] = parts[0].replace(/%[sdifjoO]/g, (mark) => (parts.length > 1 ? printed(parts.splice(1, 1)[0]) : mark));
  }
  host.log(level, parts.map(printed).join(" ").toWellFormed());
};

globalThis.console = { error: logger(0), warn: logger(1), log: logger(2), info: logger(2), debug: logger(3) };

/** @param {unknown} data */
function bytesOf(data) {
  if (ArrayBuffer.isView(data)) return new Uint8Array(data.buffer, data.byteOffset, data.byteLength);
  return data instanceof ArrayBuffer ? new Uint8Array(data) : refuse("the argument", "bytes", data);
}

globalThis.crypto = {
  getRandomValues(array) {
    if (!/int/i.test(kindOf(array))) refuse("the argument", "a typed array of integers", array);
    const bytes = bytesOf(array);
    for (let at = 0; at < bytes.length; at++) bytes[at] = host.random() * 256;
    return array;
  },
  randomUUID() {
    const bytes = crypto.getRandomValues(new Uint8Array(16));
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    return bytes.toHex().replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
  },
};

class TextEncoder {
  encoding = "utf-8";

  encode(text = "") {
    return host.encode(String(text).toWellFormed());
  }

  /** @param {string} text @param {Uint8Array} into */
  encodeInto(text, into) {
    const bytes = this.encode(text);
    let written = Math.min(bytes.length, into.length);
    while ((bytes[written] & 0xc0) === 0x80) written--;
    into.set(bytes.subarray(0, written));
    return { read: host.decode(bytes.subarray(0, written))?.length, written };
  }
}

/** The end of the character at `start`, or of its valid beginning. @param {Uint8Array} bytes @param {number} start */
function characterEnd(bytes, start) {
  const lead = bytes[start];
  const length = lead < 0xc2 || lead > 0xf4 ? 1 : lead < 0xe0 ? 2 : lead < 0xf0 ? 3 : 4;
  let low = lead === 0xe0 ? 0xa0 : lead === 0xf0 ? 0x90 : 0x80;
  let high = lead === 0xed ? 0x9f : lead === 0xf4 ? 0x8f : 0xbf;
  let end = start + 1;
  for (; end < start + length && bytes[end] >= low && bytes[end] <= high; end++) [low, high] = [0x80, 0xbf];
  return { end, isCut: end === bytes.length && end < start + length };
}

class TextDecoder {
  encoding = "utf-8";
  /** The beginning of a character that the next part of a stream completes. */
  #rest = new Uint8Array();
  #hasBegun = false;

  constructor(label = "utf-8", { fatal = false, ignoreBOM = false } = {}) {
    if (!/^utf-?8$/i.test(label)) refuse("the encoding", "utf-8", label);
    this.fatal = fatal;
    this.ignoreBOM = ignoreBOM;
  }

  decode(data = new Uint8Array(), { stream = false } = {}) {
    const bytes = this.#rest.length > 0 ? new Uint8Array([...this.#rest, ...bytesOf(data)]) : bytesOf(data);
    this.#rest = new Uint8Array();
    const text = host.decode(bytes) ?? this.#decodeEach(bytes, stream);
    const hasMark = !this.#hasBegun && !this.ignoreBOM && text.startsWith("\ufeff");
    this.#hasBegun = stream && (this.#hasBegun || text !== "");
    return hasMark ? text.slice(1) : text;
  }

  /** @param {Uint8Array} bytes @param {boolean} stream */
  #decodeEach(bytes, stream) {
    let text = "";
    for (let at = 0; at < bytes.length; ) {
      const { end, isCut } = characterEnd(bytes, at);
      const part = bytes.slice(at, end);
      if (isCut && stream) this.#rest = part;
      else text += host.decode(part) ?? (this.fatal ? refuse("the bytes", "UTF-8", part) : "\ufffd");
      at = end;
    }
    return text;
  }
}

Object.assign(globalThis, { TextEncoder, TextDecoder });

// QuickJS ignores options such as `timeZone`. Released machines in JavaScript may pass them.
// A bigint inherits the method of `Object`.
const localized = [Date, Number, String, Array, Object.getPrototypeOf(Uint8Array), Object];
for (const { prototype } of isTypeScript ? localized : []) {
  for (const name of Object.getOwnPropertyNames(prototype).filter((it) => /^(toLocale.*String|localeCompare)$/.test(it))) {
    const plain = Reflect.get(prototype, name);
    Reflect.set(prototype, name, /** @this {unknown} @param {unknown[]} given */ function (...given) {
      const options = given[name === "localeCompare" ? 2 : 1];
      if (options !== undefined) refuse(`the options of ${name}`, "left out (a machine has no Intl)", options);
      return plain.apply(this, given);
    });
  }
}

// QuickJS creates a built-in function at its first use. This walk puts them all into the snapshot.
/** @type {Set<object>} */
const builtIn = new Set([globalThis, host, [].values(), new Map().keys(), function* () {}]);
for (const object of builtIn) {
  const values = Reflect.ownKeys(object).map((name) => Object.getOwnPropertyDescriptor(object, name)?.value);
  for (const value of [...values, Object.getPrototypeOf(object)]) if (Object(value) === value) builtIn.add(value);
}
builtIn.clear();

// The engine lacks these, and would return undefined.
for (const name of [..."123456789&"].map((it) => `$${it}`).concat("lastMatch", "leftContext", "rightContext")) {
  Object.defineProperty(RegExp, name, {
    get() {
      throw new TypeError(`RegExp.${name} is not available; use the result of exec`);
    },
  });
}
