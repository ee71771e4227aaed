// Writes and reads the bytes of typed rows.

const SAFE_MAX = BigInt(Number.MAX_SAFE_INTEGER);

export class Writer {
  #bytes = new Uint8Array(64);
  #length = 0;

  /** @param {number} more */
  #grow(more) {
    const old = this.#bytes;
    this.#bytes = new Uint8Array(2 * old.length + more);
    this.#bytes.set(old);
  }

  /** @param {number} byte */
  byte(byte) {
    if (this.#length === this.#bytes.length) this.#grow(1);
    this.#bytes[this.#length++] = byte;
  }

  /** @param {Uint8Array} bytes */
  bytes(bytes) {
    if (this.#length + bytes.length > this.#bytes.length) this.#grow(bytes.length);
    this.#bytes.set(bytes, this.#length);
    this.#length += bytes.length;
  }

  /** Seven bits in each byte, the lowest first. @param {number | bigint} number */
  varint(number) {
    for (; typeof number === "bigint" && number > SAFE_MAX; number >>= 7n) this.byte(Number(number & 127n) | 128);
    if (this.#length + 8 > this.#bytes.length) this.#grow(8);
    const bytes = this.#bytes;
    let at = this.#length;
    let rest = Number(number);
    for (; rest > 127; rest = (rest - (rest & 127)) / 128) bytes[at++] = rest | 128;
    bytes[at] = rest;
    this.#length = at + 1;
  }

  /** Bytes in a key: 0 becomes 0 255, and 0 1 ends them. @param {Uint8Array} bytes */
  escaped(bytes) {
    for (let zero = bytes.indexOf(0); zero >= 0; zero = bytes.indexOf(0)) {
      this.bytes(bytes.subarray(0, zero + 1));
      this.byte(255);
      bytes = bytes.subarray(zero + 1);
    }
    this.bytes(bytes);
    this.byte(0);
    this.byte(1);
  }

  finish() {
    return this.#bytes.subarray(0, this.#length);
  }
}

/** @returns {never} */
export function unreadable() {
  throw new TypeError("a row was written with another type; increase schema, and convert the rows in migrate");
}

export class Reader {
  #bytes;
  #at;

  /** @param {Uint8Array} bytes */
  constructor(bytes, at = 0) {
    this.#bytes = bytes;
    this.#at = at;
  }

  isAtEnd() {
    return this.#at === this.#bytes.length;
  }

  byte() {
    return this.#bytes[this.#at++] ?? unreadable();
  }

  /** @param {number} count */
  bytes(count) {
    if (count < 0 || this.#at + count > this.#bytes.length) unreadable();
    this.#at += count;
    return this.#bytes.slice(this.#at - count, this.#at);
  }

  varint() {
    for (let number = 0n, shift = 0n; ; shift += 7n) {
      const byte = this.byte();
      number |= BigInt(byte & 127) << shift;
      if (byte < 128) return number;
    }
  }

  /** Like `varint` and faster, but exact only below 2 ** 53. */
  length() {
    let number = 0;
    for (let factor = 1; ; factor *= 128) {
      const byte = this.#bytes[this.#at++] ?? unreadable();
      number += (byte & 127) * factor;
      if (byte < 128) return number;
    }
  }

  escaped() {
    const out = new Writer();
    for (;;) {
      out.bytes(this.bytes(this.#bytes.indexOf(0, this.#at) - this.#at));
      this.#at++;
      const mark = this.byte();
      if (mark === 1) return out.finish().slice();
      out.byte(mark === 255 ? 0 : unreadable());
    }
  }
}
