// The types of everything that pgraft gives a state machine. `pgraft machine update-sdk` replaces
// this file.

declare module "pgraft" {
  /** The log entry that is being applied. In a query, the last one that was applied. */
  export interface Context {
    readonly index: number;
    readonly term: number;
    /** Unix milliseconds, like `Date.now()`. */
    readonly timeMs: number;
    /** Equal for all commands of the entry, unlike `Math.random()`. */
    readonly seed: bigint;
  }

  /** The sender of a command. */
  export interface Caller {
    readonly principal: string;
    readonly session: number;
    readonly seq: number;
  }

  /** The reply to `sendCommand`, as text if it is UTF-8, or the rejection. */
  export type Outcome = { ok: string | Uint8Array } | { error: { code: number; message: string } };

  /** The result of `migrate`. */
  export type Progress = "more" | "done";

  /** The type of a key, a value or a field. */
  export interface Type<T> {
    /** For a field: its value in the rows that were written before it was added. */
    default: (value: T) => Type<T>;
    /** For a field or variant: its name in earlier versions. */
    alias: (name: string) => Type<T>;
  }

  /** The TypeScript type of the values of a `Type`. */
  export type Infer<T> = T extends Type<infer Value> ? Value : never;

  type AnyType = { default: (value: never) => unknown };
  type InferEach<T> = { -readonly [Name in keyof T]: Infer<T[Name]> };

  export const t: Record<"u8" | "u16" | "u32" | "i8" | "i16" | "i32" | "f64", Type<number>> &
    Record<"u64" | "u128" | "i64" | "i128", Type<bigint>> & {
      bool: Type<boolean>;
      string: Type<string>;
      bytes: Type<Uint8Array>;
      date: Type<Date>;
      /** Stores nothing. As a key, it gives a table with one row. */
      unit: Type<null>;
      option<T>(type: Type<T>): Type<T | null>;
      list<T>(type: Type<T>): Type<T[]>;
      map<K, V>(key: Type<K>, value: Type<V>): Type<Map<K, V>>;
      tuple<T extends AnyType[]>(...parts: T): Type<InferEach<T>>;
      struct<T extends Record<string, AnyType>>(fields: T): Type<InferEach<T>>;
      /** One of these strings. */
      enum<T extends string>(...names: T[]): Type<T>;
      /** An object with exactly one of these fields. */
      oneOf<T extends Record<string, AnyType>>(
        variants: T,
      ): Type<{ [Name in keyof T]: Record<Name, Infer<T[Name]>> }[keyof T]>;
    };

  /** The first parts of a key that is a tuple or a struct, or a whole key. */
  export type KeyStart<K> = K extends Date | Uint8Array ? K : Partial<K>;

  /** The keys that satisfy all given conditions. */
  export interface Range<K> {
    from?: KeyStart<K>;
    after?: KeyStart<K>;
    through?: KeyStart<K>;
    before?: KeyStart<K>;
    within?: KeyStart<K>;
  }

  /** Rows, ordered by key. */
  export interface Table<K, V> {
    get(key: K): V | undefined;
    has(key: K): boolean;
    put(key: K, value: V): void;
    /** Returns true if the row existed. */
    delete(key: K): boolean;
    /** Reads ahead, so collect the rows before you write to the same range. */
    rows(range?: Range<K> & { reverse?: boolean }): Generator<[K, V], void>;
    first(range?: Range<K>): [K, V] | undefined;
    last(range?: Range<K>): [K, V] | undefined;
    count(range?: Range<K>): number;
    /** Returns the number of deleted rows. */
    deleteRange(range: Range<K>): number;
  }

  /** Declares a table, which `tables` must list. Its rows are stored under `number`, 0 to 255. */
  export function table<K, V>(name: string, number: number, key: Type<K>, value: Type<V>): Table<K, V>;

  /** Rows without types. A range includes `start` and excludes `end`; an empty `end` is no bound. */
  export const storage: {
    get(key: string): string | null;
    put(key: string, value: string): void;
    delete(key: string): boolean;
    deleteRange(start: string, end: string): number;
    scan(
      start?: string,
      end?: string,
      options?: { reverse?: boolean; pageRows?: number },
    ): Generator<[string, string], void>;
  };

  /** Like `JSON.stringify`, but throws instead of losing a value such as NaN or a Map. */
  export function toJson(value: unknown): string;
  /** Rejects the request, and undoes its changes. Use codes from 101 on. */
  export function reject(code: number, message: string): never;
  /** Sets the time at which `wake` is called. Null stops the timer. */
  export function setTimer(time: Date | number | null): void;
  /** Like `setTimer`, but 0 also stops the timer. */
  export function wakeAt(time: Date | number | null): void;
  /** Emits an event. A payload that is neither a string nor bytes is converted to JSON. */
  export function emit(topic: string, payload: unknown): void;
  /** Sends a command to another machine. `effectDone` gets the outcome with the returned id. */
  export function sendCommand(machine: string, command: unknown): number;
  /** Like `console.log`. */
  export function log(...parts: unknown[]): void;
}

/** Writes to the log of each node. */
declare var console: Record<"log" | "info" | "debug" | "warn" | "error", (...parts: unknown[]) => void>;

/** These numbers are equal on all nodes, and are no secrets. */
declare var crypto: {
  getRandomValues<T extends ArrayBufferView>(array: T): T;
  randomUUID(): string;
};

declare class TextEncoder {
  readonly encoding: string;
  encode(text?: string): Uint8Array;
  encodeInto(text: string, into: Uint8Array): { read: number; written: number };
}

declare class TextDecoder {
  constructor(label?: string, options?: { fatal?: boolean; ignoreBOM?: boolean });
  readonly encoding: string;
  decode(bytes?: ArrayBufferView | ArrayBuffer, options?: { stream?: boolean }): string;
}

declare function atob(base64: string): string;
declare function btoa(bytes: string): string;
declare function queueMicrotask(job: () => void): void;
