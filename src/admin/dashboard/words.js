// Writes numbers and times for people, and reads the times that people type. Times are in the zone of the browser.

import { now } from './cluster.js';

export const MINUTE = 60_000;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;

const WEEKDAYS = ['sun', 'mon', 'tue', 'wed', 'thu', 'fri', 'sat'];
const dateFormat = new Intl.DateTimeFormat('en-GB', { weekday: 'short', day: 'numeric', month: 'short' });
const numberFormat = new Intl.NumberFormat('en-GB', { maximumFractionDigits: 0 });
const twoDigits = (number) => String(number).padStart(2, '0');

export const midnight = (at) => new Date(at).setHours(0, 0, 0, 0);

/** `14:05` */
export function clock(at) {
  const date = new Date(at);
  return `${twoDigits(date.getHours())}:${twoDigits(date.getMinutes())}`;
}

/** `14:05:09` */
export const exactClock = (at) => `${clock(at)}:${twoDigits(new Date(at).getSeconds())}`;

/** `today`, `yesterday`, `tomorrow` or `Mon 21 Dec` */
export function day(at) {
  const days = Math.round((midnight(at) - midnight(now())) / DAY);
  return ['yesterday', 'today', 'tomorrow'][days + 1] ?? dateFormat.format(at).replace(',', '');
}

/** `14:05` or `yesterday 14:05` */
export const when = (at, time = clock) => (day(at) === 'today' ? time(at) : `${day(at)} ${time(at)}`);

/** For paths and commands: it means the same minute tomorrow, and in other zones. */
export const utcMinute = (at) => `${new Date(at).toISOString().slice(0, 16)}Z`;

/** Milliseconds as RFC 3339. Text stays as it is. */
export const isoTime = (at) => (typeof at === 'number' ? new Date(at).toISOString() : at);

/** Leaves out the values that are missing or empty. */
export function queryString(query) {
  const encoded = ([name, value]) =>
    `${name}=${encodeURIComponent(['since', 'until', 'crash'].includes(name) ? isoTime(value) : value).replaceAll('%3A', ':')}`;
  return Object.entries(query).filter(([, value]) => value).map(encoded).join('&');
}

export function duration(ms) {
  if (ms > 0 && ms < 1) return '<1 ms';
  if (ms < 950) return `${Math.max(0, Math.round(ms))} ms`;
  if (ms < 9950) return `${(ms / 1000).toFixed(1)} s`;
  if (ms < 90_000) return `${Math.round(ms / 1000)} s`;
  if (ms < 90 * MINUTE) return `${Math.round(ms / MINUTE)} min`;
  return ms < 36 * HOUR ? `${Math.round(ms / HOUR)} h` : `${Math.round(ms / DAY)} days`;
}

export const ago = (at) => (now() - at < 10_000 ? 'just now' : `${duration(now() - at)} ago`);

export const whole = (number) => numberFormat.format(number);

export function rate(perSecond) {
  if (!perSecond) return '0';
  if (perSecond < 0.1) return '<0.1';
  return perSecond < 10 ? perSecond.toFixed(1) : whole(perSecond);
}

export function percent(share) {
  if (!share) return '0%';
  if (share < 0.001) return '<0.1%';
  return `${(share * 100).toFixed(share < 0.1 ? 1 : 0)}%`;
}

export const sum = (items, field) => items.reduce((total, item) => total + (item[field] ?? 0), 0);

export const errorShare = (rates) => (rates?.requests ? Math.min(1, rates.errors / rates.requests) : 0);
/** Whether so many requests fail that their rate must not look fine. */
export const isFailing = (rates) => errorShare(rates) >= 0.01;

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(count || 1) / 10));
  const amount = count / 1024 ** power;
  return `${amount.toFixed(amount < 10 && power ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

export const cores = (count) => `${count.toFixed(count > 0 && count < 0.1 ? 3 : 2)} cores`;

/** `1 node`, `3 nodes` */
export const counted = (count, singular, plural = `${singular}s`) => `${whole(count)} ${count === 1 ? singular : plural}`;

/** Joins the words of a command. Some come from the address, which somebody else may have written. */
export function shell(...words) {
  const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  return words.flat().filter(Boolean).map(quoted).join(' ');
}

/** Reads `14:05`, `yesterday 14:05`, `mon 9:00`, `21 Dec 14:05`, `2026-12-21 14:05`, `3h` or RFC 3339; else NaN. */
export function parseTime(typed) {
  const text = typed.trim().toLowerCase();
  if (/^\d{4}-\d\d-\d\dt/.test(text)) return Date.parse(text.toUpperCase());
  const span = text.match(/^(\d{1,4}) ?(m|min|h|d)( ago)?$/);
  if (span) return now() - span[1] * { m: MINUTE, min: MINUTE, h: HOUR, d: DAY }[span[2]];
  const [, dayText, hours, minutes] = text.match(/^(.*?) *\b([01]?\d|2[0-3]):([0-5]\d)$/) ?? [];
  if (!hours) return NaN;
  if (/^\d{4}-\d\d-\d\d$/.test(dayText)) return Date.parse(`${dayText}T${twoDigits(hours)}:${minutes}`);
  // The latest such time that is over. The nodes know a month.
  for (let back = 0; back <= 31; back++) {
    const date = new Date(now());
    date.setDate(date.getDate() - back);
    const at = date.setHours(hours, minutes, 0, 0);
    const name = dateFormat.format(at).replace(',', '').toLowerCase();
    const names = ['', day(at), WEEKDAYS[date.getDay()], name, name.slice(4)];
    if (at <= now() && names.includes(dayText)) return at;
  }
  return NaN;
}
