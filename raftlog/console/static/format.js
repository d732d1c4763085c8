// Formats numbers, sizes, times and names for display.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const moment = new Intl.DateTimeFormat("en-CA", { dateStyle: "short", timeStyle: "medium", hourCycle: "h23" });
const clock = new Intl.DateTimeFormat("en-CA", { timeStyle: "short", hourCycle: "h23" });
const offset = new Intl.DateTimeFormat("en", { timeZoneName: "longOffset" });

// Control characters, line separators, and characters that change the direction of text.
const HIDDEN = /[\u0000-\u001f\u007f-\u009f\u2028-\u202e\u2066-\u2069]/g;

/** Replaces the HIDDEN characters in untrusted text with escapes such as \u001b, except for those in `keep`. */
export const escaped = (text, keep = "") =>
  text.replace(HIDDEN, (each) => (keep.includes(each) ? each : `\\u${each.charCodeAt(0).toString(16).padStart(4, "0")}`));

/** Formats an integer, such as "12,345". */
export const count = (number) => whole.format(number);

/** Formats an integer and abbreviates large ones, such as "12,345" or "1.23 million". */
export function amount(number) {
  if (number >= 1e9) return `${short.format(number / 1e9)} billion`;
  return number >= 1e6 ? `${short.format(number / 1e6)} million` : whole.format(number);
}

/** Formats a count with its noun, such as "1 topic" or "2 topics". */
export const counted = (number, what) => `${amount(number)} ${what}${number === 1 ? "" : "s"}`;

/** Formats a Total (util/totals.py), which is the sum of the known terms and whether that is all of them. */
export const total = ([known, isComplete], format = amount) => (isComplete ? format(known) : known ? `≥\u00a0${format(known)}` : "?");

/** Formats a figure that is null if it is unknown. */
export const figure = (number, format = amount) => (number === null ? "?" : format(number));

/** Names partitions that are offline, such as "partition 2, which has no leader". */
export function withoutLeader(partitions) {
  if (partitions.length === 1) return `partition ${partitions[0]}, which has no leader`;
  return `partitions ${partitions.slice(0, 10).join(", ")}${partitions.length > 10 ? ` and ${count(partitions.length - 10)} more` : ""}, which have no leader`;
}

/**
 * Formats a number in the largest unit that fits, with one decimal below 10. Must match `about_size` and
 * `about_span` in raftlog/util/units.py.
 */
function about(number, units) {
  for (const [at, [unit, size]] of units.entries()) {
    const steps = Math.abs(number) < 10 * size && size > 1 ? 10 : 1;
    const many = Math.round((number / size) * steps) / steps;
    if (at === units.length - 1 || Math.abs(many) * size < units[at + 1][1]) return `${many}${unit}`;
  }
}

const SIZES = ["B", "kB", "MB", "GB", "TB", "PB", "EB"].map((unit, power) => [unit, 1000 ** power]);
const SPANS = [["s", 1e3], ["m", 60e3], ["h", 3600e3], ["d", 86400e3]];

/** Formats a size, such as "512B" or "1.2GB". Values below 10 bytes get one decimal, for use in rates. */
export const bytes = (number) => (number < 10 ? `${rate(number)}B` : about(number, SIZES));

/** Formats a rate, with one decimal below 10, such as "0.3", "12" or "12,345". */
export const rate = (number) => (number < 10 ? short.format(Math.round(number * 10) / 10) : amount(number));

/** Formats a duration, such as "3s", "12m", "2.5h" or "7d". */
export const duration = (seconds) => about(Math.max(Math.round(seconds), 0) * 1000, SPANS);

/**
 * Returns the offset of the user's time zone at a moment, such as "+01:00". Every full time ends with it,
 * because users paste times into commands, which read a time without a zone as UTC.
 */
export const zoneAt = (ms) => offset.format(ms).split("GMT")[1] || "+00:00";

/** Formats seconds since the epoch as a date and time in the user's time zone. */
export const time = (seconds) => moment.format(seconds * 1000).replace(",", "") + zoneAt(seconds * 1000);

/** Formats seconds since the epoch as hours and minutes. */
export const hour = (seconds) => clock.format(seconds * 1000);
