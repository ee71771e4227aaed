// The version that is built. docs/BOOKING.md uses these files.
export * from "./seats.ts";
