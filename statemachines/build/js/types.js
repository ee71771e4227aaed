// The types of keys and values. Their bytes are those of the SDK for Rust: see docs/FORMATS.md.
import { Reader, Writer, unreadable } from "./bytes.js";
import { kindOf, refuse } from "./errors.js";
import { wellFormed } from "./json.js";

/**
 * @typedef {object} Codec A type at one place of a table.
 * @property {unknown} format Its description.
 * @property {(out: Writer, value: any, isStart?: boolean) => void} write With `isStart`, last parts may be missing.
 * @property {(from: Reader, isRow?: boolean) => any} read With `isRow`, last fields may be missing.
 *
 * @typedef {(path: string, isKey: boolean) => Codec} Maker `path` names the place in messages.
 */

class Type {
  /** @param {Maker} make @param {string[]} aliases @param {{ value: unknown }} [preset] */
  constructor(make, aliases = [], preset) {
    this.make = make;
    this.aliases = aliases;
    this.preset = preset;
  }

  /** @param {unknown} value @returns {Type} */
  default(value) {
    return new Type(this.make, this.aliases, { value });
  }

  /** @param {string} name @returns {Type} */
  alias(name) {
    return new Type(this.make, [...this.aliases, name], this.preset);
  }
}

/** @type {(type: unknown, path: string, isKey: boolean) => Codec} */
export const codec = (type, path, isKey) =>
  type instanceof Type ? type.make(path, isKey) : refuse(path, "a type such as t.string", type);

/** @param {Codec} of @param {unknown} value */
export function encode(of, value) {
  const out = new Writer();
  of.write(out, value);
  return out.finish();
}

/** A type whose bytes do not sort like its values. @param {string} name @param {(path: string) => Codec} make */
const onlyValue = (name, make) =>
  new Type((path, isKey) => (isKey ? refuse(path, "a type for keys, such as t.string", name) : make(path)));

/** @param {"u" | "i"} sign @param {number} bits */
const integer = (sign, bits) =>
  new Type((path, isKey) => {
    const isBig = bits > 32;
    const min = sign === "i" ? -(1n << BigInt(bits - 1)) : 0n;
    const max = min + (1n << BigInt(bits)) - 1n;
    const [low, high] = isBig ? [min, max] : [Number(min), Number(max)];
    // The most common types avoid bigint, which is slow.
    const isPlain = !isBig && !isKey && bits > 8 && sign === "u";
    return {
      format: `${sign}${bits}${isKey ? "key" : ""}`,
      write(out, value) {
        if (!(isBig ? typeof value === "bigint" : Number.isInteger(value)) || value < low || value > high) {
          refuse(path, `${isBig ? "a bigint" : "an integer"} from ${min} to ${max}`, value);
        }
        if (isPlain) return out.varint(value);
        const number = BigInt(value);
        if (isKey) out.bytes(Uint8Array.fromHex((number - min).toString(16).padStart(bits / 4, "0")));
        else if (bits === 8) out.byte(value);
        else out.varint(sign === "u" ? number : number < 0n ? ~(number << 1n) : number << 1n);
      },
      read(from) {
        let number;
        if (isPlain) number = from.length();
        else if (isKey) number = BigInt(`0x${from.bytes(bits / 8).toHex()}`) + min;
        else if (bits === 8) number = ((BigInt(from.byte()) - min) & 255n) + min;
        else {
          number = from.varint();
          if (sign === "i") number = (number >> 1n) ^ -(number & 1n);
        }
        if (number < low || number > high) unreadable();
        return isBig ? number : Number(number);
      },
    };
  });

const bytes = new Type((path, isKey) => ({
  format: isKey ? "key_bytes" : "bytes",
  write(out, value) {
    if (!(value instanceof Uint8Array)) refuse(path, "a Uint8Array", value);
    if (isKey) return out.escaped(value);
    out.varint(value.length);
    out.bytes(value);
  },
  read: (from) => (isKey ? from.escaped() : from.bytes(from.length())),
}));

const string = new Type((path, isKey) => {
  const inner = bytes.make(path, isKey);
  return {
    format: isKey ? "key_string" : "string",
    write(out, value) {
      if (typeof value !== "string") refuse(path, "a string", value);
      inner.write(out, pgraftHost.encode(wellFormed(path, value)));
    },
    read: (from) => pgraftHost.decode(inner.read(from)) ?? unreadable(),
  };
});

const date = new Type((path, isKey) => {
  const inner = integer("i", 64).make(path, isKey);
  return {
    format: { time: inner.format },
    write(out, value) {
      if (!(value instanceof Date) || Number.isNaN(value.getTime())) refuse(path, "a valid Date", value);
      inner.write(out, BigInt(value.getTime()));
    },
    read: (from) => new Date(Number(inner.read(from))),
  };
});

/** @param {Reader} from */
const flag = (from) => [false, true][from.byte()] ?? unreadable();

const bool = new Type((path) => ({
  format: "bool",
  write: (out, value) => out.byte(typeof value === "boolean" ? Number(value) : refuse(path, "true or false", value)),
  read: flag,
}));

const unit = new Type((path) => ({
  format: "unit",
  write: (_out, value) => value === null || refuse(path, "null", value),
  read: () => null,
}));

const f64 = onlyValue("t.f64", (path) => ({
  format: "f64",
  write(out, value) {
    if (typeof value !== "number") refuse(path, "a number", value);
    out.bytes(new Uint8Array(Float64Array.of(value).buffer));
  },
  read: (from) => new Float64Array(from.bytes(8).buffer)[0],
}));

/** @param {unknown} type */
const option = (type) =>
  new Type((path, isKey) => {
    const inner = codec(type, path, isKey);
    return {
      format: { option: inner.format },
      write(out, value) {
        out.byte(Number(value !== null));
        if (value !== null) inner.write(out, value);
      },
      read: (from) => (flag(from) ? inner.read(from) : null),
    };
  });

/** @param {unknown} type */
const list = (type) =>
  onlyValue("t.list", (path) => {
    const inner = codec(type, `${path}[]`, false);
    return {
      format: { list: inner.format },
      write(out, value) {
        if (!Array.isArray(value)) refuse(path, "an array", value);
        out.varint(value.length);
        for (const item of value) inner.write(out, item);
      },
      read: (from) => Array.from({ length: from.length() }, () => inner.read(from)),
    };
  });

/** @param {unknown[]} types */
const tuple = (...types) =>
  new Type((path, isKey) => {
    const parts = types.map((type, place) => codec(type, `${path}[${place}]`, isKey));
    return {
      format: { tuple: parts.map((part) => part.format) },
      write(out, value, isStart) {
        if (!Array.isArray(value) || value.length > parts.length || value.length < (isStart ? 1 : parts.length)) {
          refuse(path, `an array of ${parts.length}`, value);
        }
        for (let place = 0; place < value.length; place++) parts[place].write(out, value[place]);
      },
      read: (from) => parts.map((part) => part.read(from)),
    };
  });

/** @param {unknown} keys @param {unknown} values */
const map = (keys, values) =>
  onlyValue("t.map", (path) => {
    const pairs = list(tuple(keys, values)).make(path, false);
    return {
      format: { map: [keys, values].map((type) => codec(type, path, false).format) },
      write: (out, value) => pairs.write(out, value instanceof Map ? [...value] : refuse(path, "a Map", value)),
      read: (from) => new Map(pairs.read(from)),
    };
  });

/** Fields or variants. @param {object} types @param {string} path @param {boolean} isKey */
const members = (types, path, isKey) =>
  Object.entries(types).map(([name, type]) => {
    const inner = codec(type, `${path}.${name}`, isKey);
    const preset = type.preset && encode(inner, type.preset.value);
    const format = { name, format: inner.format, aliases: type.aliases, default: preset && [...preset] };
    return { ...inner, name, preset, format };
  });

/** @param {object} types */
const struct = (types) =>
  new Type((path, isKey) => {
    const fields = members(types, path, isKey);
    return {
      format: { struct: fields.map((field) => field.format) },
      write(out, value, isStart) {
        if (value?.constructor !== Object && kindOf(value) !== "Object") refuse(path, "an object", value);
        const names = Object.keys(value);
        // Loops with an index are faster in QuickJS.
        for (let place = 0; place < names.length; place++) {
          const name = names[place];
          if (name !== fields[place]?.name && !Object.hasOwn(types, name)) refuse(`a field of ${path}`, "declared", name);
        }
        // A class can have getters. A start without the first field would select all rows.
        const count = isStart ? 1 + fields.findLastIndex(({ name }, at) => at === 0 || name in value) : fields.length;
        for (let place = 0; place < count; place++) fields[place].write(out, value[fields[place].name]);
      },
      read(from, isRow) {
        /** @type {Record<string, unknown>} */
        const value = {};
        for (let place = 0; place < fields.length; place++) {
          const { name, preset, read } = fields[place];
          value[name] = read(preset && isRow && from.isAtEnd() ? new Reader(preset) : from);
        }
        return value;
      },
    };
  });

/** @param {string[]} names */
const enumeration = (...names) =>
  onlyValue("t.enum", (path) => ({
    format: { enum: names.map((name) => ({ name, format: "unit" })) },
    write(out, value) {
      out.varint(names.includes(value) ? names.indexOf(value) : refuse(path, `one of ${names.join(", ")}`, value));
    },
    read: (from) => names[from.length()] ?? unreadable(),
  }));

/** @param {object} types */
const oneOf = (types) =>
  onlyValue("t.oneOf", (path) => {
    const [variants, names] = [members(types, path, false), Object.keys(types)];
    return {
      format: { enum: variants.map((variant) => variant.format) },
      write(out, value) {
        const [name, ...more] = Object.keys(value ?? {});
        const place = names.indexOf(name);
        if (place < 0 || more.length > 0) refuse(path, `an object with one of ${names.join(", ")}`, value);
        out.varint(place);
        variants[place].write(out, value[name]);
      },
      read(from) {
        const { name, read } = variants[from.length()] ?? unreadable();
        return { [name]: read(from) };
      },
    };
  });

const [u8, u16, u32, u64, u128] = [8, 16, 32, 64, 128].map((bits) => integer("u", bits));
const [i8, i16, i32, i64, i128] = [8, 16, 32, 64, 128].map((bits) => integer("i", bits));

/** @type {typeof import("pgraft").t} */
export const t = {
  u8, u16, u32, u64, u128, i8, i16, i32, i64, i128, f64, bool, string, bytes, date, unit,
  option, list, map, tuple, struct, oneOf, enum: enumeration,
};
