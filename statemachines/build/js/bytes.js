// Writes and reads the bytes of typed rows.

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
    let rest = BigInt(number);
    for (; rest > 127n; rest >>= 7n) this.byte(Number(rest & 127n) | 128);
    this.byte(Number(rest));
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

  length() {
    return Number(this.varint());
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
