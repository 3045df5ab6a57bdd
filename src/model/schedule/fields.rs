//! Adapts Vixie and AWS cron expressions to the `cron` crate, which parses and iterates them.
//!
//! The crate numbers weekdays from 1, has no wrap-around ranges, and requires both day and weekday
//! to match. Time zones and DST are handled by `schedule::times`.

use cron::{Schedule, TimeUnitSpec as _};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use super::FORM;
use crate::validation::ValueError;

const AWS_FORM: &str = "cron(minute hour day month weekday year), such as cron(0 8 ? * MON-FRI *)";

const MONTHS: [&str; 12] = [
    "JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC",
];
const WEEKDAYS: [&str; 7] = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];

/// Field positions in the crate's seven-field syntax.
const DAY: usize = 3;
const WEEKDAY: usize = 5;

const VIXIE: [CronFieldSpec; 7] = [
    CronFieldSpec::new("second", 0, 59),
    CronFieldSpec::new("minute", 0, 59),
    CronFieldSpec::new("hour", 0, 23),
    CronFieldSpec::new("day", 1, 31),
    CronFieldSpec::new("month", 1, 12).named(&MONTHS),
    CronFieldSpec::new("weekday", 0, 7).named(&WEEKDAYS),
    CronFieldSpec::new("year", 1970, 2100),
];

const AWS: [CronFieldSpec; 7] = [
    CronFieldSpec::new("second", 0, 59),
    CronFieldSpec::new("minute", 0, 59).wrapping(),
    CronFieldSpec::new("hour", 0, 23).wrapping(),
    CronFieldSpec::new("day", 1, 31).wrapping(),
    CronFieldSpec::new("month", 1, 12).named(&MONTHS),
    CronFieldSpec::new("weekday", 1, 7).named(&WEEKDAYS),
    CronFieldSpec::new("year", 1970, 2100),
];

/// A parsed cron expression: the union of one or two schedules.
#[derive(Debug, Clone)]
pub struct CronExpression(Vec<Schedule>);

impl CronExpression {
    /// Parses five crontab fields, or six with seconds first.
    pub(super) fn vixie(text: &str) -> Result<Self, ValueError> {
        let mut fields: Vec<&str> = text.split_ascii_whitespace().collect();
        match fields.len() {
            5 => fields.insert(0, "0"),
            6 => {}
            count => return Err(ValueError::new(format!("has {count} fields"), FORM)),
        }
        fields.push("*");
        Self::parse(&VIXIE, &fields)
    }

    /// Parses the six fields inside EventBridge's `cron(...)`.
    pub(super) fn aws(text: &str) -> Result<Self, ValueError> {
        let mut fields: Vec<&str> = text.split_ascii_whitespace().collect();
        if fields.len() != 6 {
            return Err(ValueError::new(
                format!("has {} fields", fields.len()),
                AWS_FORM,
            ));
        }

        fields.insert(0, "0");
        if (fields[DAY] == "?") == (fields[WEEKDAY] == "?") {
            return Err(ValueError::new(
                "must use `?` in exactly one of the day-of-month and day-of-week fields",
                AWS_FORM,
            ));
        }
        Self::parse(&AWS, &fields)
    }

    /// Whether the expression matches every hour of the day. Across DST transitions, such a
    /// schedule follows elapsed time instead of the local clock.
    pub fn is_every_hour(&self) -> bool {
        self.0.iter().all(|schedule| schedule.hours().is_all())
    }

    /// The first matching local time at or after `from`; `None` if there is none before 2101.
    pub fn first_from(&self, from: DateTime) -> Option<DateTime> {
        // Local times are passed as UTC, so that the crate never applies its own DST rules.
        let from = Offset::UTC.to_timestamp(from).ok()?.as_second();
        let after = chrono::DateTime::from_timestamp(from - 1, 0)?;
        let next = |schedule: &Schedule| schedule.after(&after).next();
        let first = self.0.iter().filter_map(next).min()?.timestamp();
        Some(Offset::UTC.to_datetime(Timestamp::from_second(first).ok()?))
    }

    fn parse(dialect: &[CronFieldSpec; 7], fields: &[&str]) -> Result<Self, ValueError> {
        let mut translated = Vec::new();
        for (position, (field, text)) in dialect.iter().zip(fields).enumerate() {
            translated.push(field.translate(position, text)?);
        }

        // Vixie's rule: if both day and weekday are restricted, either one may match.
        let is_restricted = |position: usize| !fields[position].starts_with(['*', '?']);
        let mut variants = Vec::new();
        if is_restricted(DAY) && is_restricted(WEEKDAY) {
            let mut by_weekday = translated.clone();
            by_weekday[DAY] = "*".to_owned();
            variants.push(by_weekday);
            translated[WEEKDAY] = "*".to_owned();
        }
        variants.push(translated);

        let mut schedules = Vec::new();
        for variant in variants {
            let schedule = Schedule::try_from(variant.join(" "))
                .map_err(|_| ValueError::new("is not a valid schedule", FORM))?;
            // Drop schedules that never fire, or every call would search until 2100.
            if schedule
                .after(&chrono::DateTime::UNIX_EPOCH)
                .next()
                .is_some()
            {
                schedules.push(schedule);
            }
        }

        if schedules.is_empty() {
            return Err(ValueError::new(
                "has a day that does not exist in the selected months",
                "a date that exists, such as `0 0 28 2 *`",
            ));
        }
        Ok(Self(schedules))
    }
}

/// The syntax of one field in a cron dialect.
struct CronFieldSpec {
    name: &'static str,
    min: usize,
    max: usize,
    /// Symbolic names of the field's values, starting at `min`.
    names: &'static [&'static str],
    /// Whether a range may wrap around, as in `fri-mon`.
    wraps: bool,
}

impl CronFieldSpec {
    const fn new(name: &'static str, min: usize, max: usize) -> Self {
        Self {
            name,
            min,
            max,
            names: &[],
            wraps: false,
        }
    }

    const fn wrapping(mut self) -> Self {
        self.wraps = true;
        self
    }

    const fn named(mut self, names: &'static [&'static str]) -> Self {
        self.names = names;
        self.wrapping()
    }

    /// Rewrites the field in the crate's syntax, item by item so that an error can name the item.
    fn translate(&self, position: usize, text: &str) -> Result<String, ValueError> {
        let items = text.split(',').map(|item| {
            let item = self.limit_step(item)?;
            let needs_renumbering = !self.names.is_empty() && !item.starts_with(['*', '?']);
            if !needs_renumbering && is_valid(position, item) {
                return Ok(item.to_owned());
            }
            let expanded = if self.wraps { self.expand(item) } else { None };
            expanded.ok_or_else(|| self.reject(position, item))
        });
        Ok(items.collect::<Result<Vec<_>, _>>()?.join(","))
    }

    /// Reduces a step as large as the field, which the crate rejects, to its only value.
    fn limit_step<'a>(&self, item: &'a str) -> Result<&'a str, ValueError> {
        let Some((range, step)) = item.split_once('/') else {
            return Ok(item);
        };
        let size = match self.names.len() {
            0 => self.max - self.min + 1,
            count => count,
        };
        match number(step) {
            Some(step) if step > size => Err(ValueError::new(
                format!(
                    "has a step of {step}, which is too large for the {} field",
                    self.name
                ),
                format!("a step of at most {size}, or `@every DURATION` for a longer interval"),
            )),
            Some(step) if step > self.max => Ok(match range.split_once('-') {
                Some((first, last)) if self.value(last).is_some() => first,
                None if range == "*" => "0",
                _ => range,
            }),
            _ => Ok(item),
        }
    }

    /// Lists the values of a possibly wrapping range in the crate's numbering.
    fn expand(&self, item: &str) -> Option<String> {
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        let step = number(step).filter(|step| (1..=self.max).contains(step))?;
        let (first, mut last) = match range.split_once('-') {
            Some((first, last)) => (self.value(first)?, self.value(last)?),
            None if range == item => (self.value(range)?, self.value(range)?),
            None => (self.value(range)?, self.max),
        };

        let (base, period) = match self.names.len() {
            0 => (self.min, self.max - self.min + 1),
            count => (1, count),
        };
        if first > last {
            last += period;
        }
        let values = (first..=last)
            .step_by(step)
            .map(|value| (base + (value - self.min) % period).to_string());
        Some(values.collect::<Vec<_>>().join(","))
    }

    fn value(&self, text: &str) -> Option<usize> {
        let mut names = self.names.iter();
        match names.position(|name| name.eq_ignore_ascii_case(text)) {
            Some(index) => Some(self.min + index),
            None => number(text).filter(|value| (self.min..=self.max).contains(value)),
        }
    }

    fn reject(&self, position: usize, item: &str) -> ValueError {
        let item: String = item.chars().take(20).collect();
        let upper = item.to_ascii_uppercase();
        let is_quartz = upper.contains(['L', '#']) || upper.ends_with('W');
        let hint = if is_quartz && matches!(position, DAY | WEEKDAY) {
            "; L, W and # are not supported"
        } else {
            ""
        };
        let names = match self.names {
            [first, .., last] => format!(" or {first} to {last}"),
            _ => String::new(),
        };

        ValueError::new(
            format!(
                "has the invalid value {item:?} in the {} field{hint}",
                self.name
            ),
            format!(
                "{} to {}{names}, `*`, a range (`a-b`), a step (`*/n`) or a list (`a,b`)",
                self.min, self.max
            ),
        )
    }
}

/// Whether the `cron` crate accepts `item` in the field at `position`.
fn is_valid(position: usize, item: &str) -> bool {
    // Pass all seven fields, including the optional year, because the `cron` crate would otherwise
    // parse `**` as two fields.
    let mut fields = ["*"; 7];
    fields[position] = item;
    !item.is_empty() && Schedule::try_from(fields.join(" ")).is_ok()
}

fn number(text: &str) -> Option<usize> {
    if text.starts_with('+') {
        return None;
    }
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_as_large_as_its_field_matches_the_first_value() {
        let from = jiff::civil::date(2030, 1, 1).at(0, 10, 0, 0);
        for (text, same) in [
            ("*/60 * * * *", "0 * * * *"),
            ("0 */24 * * *", "0 0 * * *"),
            ("5-59/60 * * * *", "5 * * * *"),
            ("0 0 */31 */12 */7", "0 0 1 1 */7"),
        ] {
            let first = |text| CronExpression::vixie(text).expect(text).first_from(from);
            assert_eq!(first(text), first(same), "{text}");
        }
    }
}
