/** @type {[seconds: number, unit: string][]} */
const AGE_UNITS = [
  [86_400, "d"],
  [3_600, "h"],
  [60, "min"],
];

// Format an age in its largest unit. Seconds advance in steps of five, so that the display does not flicker.
/** @param {string} created @param {number} now */
export function age(created, now) {
  const seconds = Math.max(0, Math.floor((now - Date.parse(created)) / 1000));
  for (const [size, unit] of AGE_UNITS) {
    if (seconds >= size) return `${Math.floor(seconds / size)} ${unit}`;
  }
  return seconds < 10 ? "now" : `${seconds - (seconds % 5)} s`;
}
