// Reads the text of a date, for `Date.parse` and `new Date`. QuickJS guesses at other formats than ISO 8601, and differently
// from Node.js. So a text is either in one of these formats, or is refused.

const MONTHS = "jan feb mar apr may jun jul aug sep oct nov dec".split(" ");
/** @type {Record<string, number>} */
const ZONES = { edt: -4, est: -5, cdt: -5, cst: -6, mdt: -6, mst: -7, pdt: -7, pst: -8 };

const YEAR = "(?<year>[1-9]\\d{3})";
const NUMBER = "(?<month>\\d\\d?)";
const NAME = `(?<name>${MONTHS.join("|")})[a-z]*\\.?`;
const DAY = "(?<day>\\d\\d?)";
const WEEKDAY = "(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?";
const AFTER_HOUR = ":(?<minute>\\d\\d)(?::(?<second>\\d\\d)(?:\\.(?<fraction>\\d+))?)?";
const OFFSET = "(?<sign>[+-])(?<hours>\\d\\d?)(?::?(?<minutes>\\d\\d))?";
const ZONE = `(?: ?(?:(?<zone>[ecmp][ds]t)|(?:z|utc?|gmt)?(?:${OFFSET})?))`;
const TIME = `,? (?<hour>\\d\\d?)${AFTER_HOUR}(?: (?<half>am|pm)\\b)?${ZONE}`;

const ISO = new RegExp(
  "^(?<year>\\d{4}|(?!-000000)[+-]\\d{6})(?:-(?<month>\\d\\d)(?:-(?<day>\\d\\d))?)?" +
    `(?:t(?<hour>\\d\\d)${AFTER_HOUR}(?:z|(?<sign>[+-])(?<hours>[01]\\d|2[0-3]):?(?<minutes>[0-5]\\d))?)?$`,
);
const OTHERS = [
  `${YEAR}[-/]${NUMBER}[-/]${DAY}`,
  `${NUMBER}/${DAY}/${YEAR}`,
  `${NAME} ${DAY},? ${YEAR}`,
  `${DAY}[- ]${NAME}[- ]${YEAR}`,
]
  .map((date) => `${date}(?:${TIME}| utc| gmt)?`)
  .concat(`${NAME} ${DAY}${TIME} ${YEAR}`)
  .map((all) => new RegExp(`^${WEEKDAY}${all}(?: \\([^()]*\\))?$`));

/** @param {string} text */
function partsOf(text) {
  let found = ISO.exec(text);
  for (const format of OTHERS) found ??= format.exec(text.trim().replace(/\s+/g, " "));
  return found?.groups;
}

/** Unix milliseconds, or NaN for an impossible date. @param {string} text */
export function parseDate(text) {
  const parts = partsOf(text.toLowerCase());
  if (!parts) {
    if (!/\d/.test(text)) return NaN;
    const message = `${JSON.stringify(text.slice(0, 80))} is no known format of a date; write it as 2027-03-01T14:00:00-05:00`;
    throw Object.assign(new RangeError(message), { code: 100 });
  }
  const [hour, minute, second, hours, minutes] = ["hour", "minute", "second", "hours", "minutes"].map((it) => +(parts[it] ?? 0));
  const [month, day] = [parts.name ? MONTHS.indexOf(parts.name) + 1 : +(parts.month ?? 1), +(parts.day ?? 1)];
  const ms = +(parts.fraction ?? "").padEnd(3, "0").slice(0, 3);
  const hourMax = parts.half ? 12 : minute + second + ms === 0 ? 24 : 23;
  if (month < 1 || month > 12 || day < 1 || day > 31 || hour > hourMax || minute > 59 || second > 59) return NaN;
  const ofDay = parts.half ? (hour % 12) + (parts.half === "pm" ? 12 : 0) : hour;
  const offset = (ZONES[parts.zone] ?? 0) * 60 + (parts.sign === "-" ? -1 : 1) * (hours * 60 + minutes);
  const midnight = new Date(0).setUTCFullYear(+parts.year, month - 1, day);
  return new Date(midnight + ((ofDay * 60 + minute - offset) * 60 + second) * 1000 + ms).getTime();
}
