// Numbers, sizes, times and names as people read them.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const moment = new Intl.DateTimeFormat("en-CA", { dateStyle: "short", timeStyle: "medium", hourCycle: "h23" });
const clock = new Intl.DateTimeFormat("en-CA", { timeStyle: "short", hourCycle: "h23" });

// What a terminal obeys, what ends a line, and what turns the order of letters round.
const HIDDEN = /[\u0000-\u001f\u007f-\u009f\u2028-\u202e\u2066-\u2069]/g;

/** What somebody has written, with such characters as \u001b; but for those to keep. */
export const escaped = (text, keep = "") =>
  text.replace(HIDDEN, (each) => (keep.includes(each) ? each : `\\u${each.charCodeAt(0).toString(16).padStart(4, "0")}`));

/** 12,345 */
export const count = (number) => whole.format(number);

/** 12,345 or 1.23 million */
export function amount(number) {
  if (number >= 1e9) return `${short.format(number / 1e9)} billion`;
  return number >= 1e6 ? `${short.format(number / 1e6)} million` : whole.format(number);
}

/** "1 topic", "2 topics" */
export const counted = (number, what) => `${amount(number)} ${what}${number === 1 ? "" : "s"}`;

/** In the largest of some units, with a tenth below 10: as `about_size` and `about_span` of raftlog/units.py. */
function about(number, units) {
  for (const [at, [unit, size]] of units.entries()) {
    const steps = Math.abs(number) < 10 * size && size > 1 ? 10 : 1;
    const many = Math.round((number / size) * steps) / steps;
    if (at === units.length - 1 || Math.abs(many) * size < units[at + 1][1]) return `${many}${unit}`;
  }
}

const SIZES = ["B", "kB", "MB", "GB", "TB", "PB", "EB"].map((unit, power) => [unit, 1000 ** power]);
const SPANS = [["s", 1e3], ["m", 60e3], ["h", 3600e3], ["d", 86400e3]];

/** "512B" or "1.2GB"; less than 10 bytes with a tenth, for rates */
export const bytes = (number) => (number < 10 ? `${rate(number)}B` : about(number, SIZES));

/** 0.25, 12 or 12,345 per second */
export const rate = (number) => (number < 10 ? short.format(Math.round(number * 10) / 10) : amount(number));

/** "3s", "12m", "2.5h" or "7d" */
export const duration = (seconds) => about(Math.max(Math.round(seconds), 0) * 1000, SPANS);

/** Date and time in the reader's time zone, for seconds since the epoch. */
export const time = (seconds) => moment.format(seconds * 1000).replace(",", "");

/** Hour and minute. */
export const hour = (seconds) => clock.format(seconds * 1000);
