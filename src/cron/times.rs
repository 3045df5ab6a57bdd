//! Computes a schedule's next fire time: finds the next matching local time and resolves it across
//! DST transitions.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use maelstrom_base::time::{Wall, millis};
use maelstrom_model::schedule::{self, CronExpression, ParsedSchedule};
use maelstrom_model::source::{Cron, DstGapPolicy, DstOverlapPolicy};
use maelstrom_model::validation::ValueError;

const SECOND: SignedDuration = SignedDuration::from_secs(1);

/// The fire times of a schedule.
#[derive(Debug, Clone)]
pub struct FireTimes(ScheduleKind);

#[derive(Debug, Clone)]
enum ScheduleKind {
    /// Interval in milliseconds, aligned to the Unix epoch so that all nodes agree.
    Every(u64),
    At(Wall),
    Fields(ZonedCronSchedule),
}

/// Cron fields with their time zone and DST policy.
#[derive(Debug, Clone)]
struct ZonedCronSchedule {
    fields: CronExpression,
    zone: TimeZone,
    /// Whether a time in a DST gap fires at the transition.
    fills_gap: bool,
    /// Whether a time in a DST fold fires at its first occurrence.
    fires_first: bool,
    /// Whether a time in a DST fold fires at its second occurrence.
    fires_second: bool,
}

impl FireTimes {
    /// Reads the schedule from a definition.
    ///
    /// # Errors
    /// The expression or the time zone is unknown to this release.
    pub fn new(cron: &Cron) -> Result<Self, ValueError> {
        let mut times = Self::in_utc(&cron.expression)?;
        if let ScheduleKind::Fields(zoned) = &mut times.0 {
            zoned.zone = TimeZone::get(&cron.timezone)
                .map_err(|error| ValueError::new(error.to_string(), "an IANA time zone name"))?;

            // The DST policies do not apply to schedules that match every hour. Those keep their
            // interval: a skipped hour has no runs, and a repeated hour has its runs twice.
            if !zoned.fields.is_every_hour() {
                zoned.fills_gap = cron.gap == DstGapPolicy::RunAtTransition;
                zoned.fires_first = cron.repeat != DstOverlapPolicy::Second;
                zoned.fires_second = cron.repeat != DstOverlapPolicy::First;
            }
        }
        Ok(times)
    }

    /// Reads a schedule in UTC.
    ///
    /// # Errors
    /// The text is no schedule.
    pub fn in_utc(expression: &str) -> Result<Self, ValueError> {
        Ok(Self(match schedule::read(expression)? {
            ParsedSchedule::Every(every) => ScheduleKind::Every(millis(every).max(1)),
            ParsedSchedule::At(at) => ScheduleKind::At(at),
            ParsedSchedule::Fields(fields) => ScheduleKind::Fields(ZonedCronSchedule {
                fields,
                zone: TimeZone::UTC,
                fills_gap: false,
                fires_first: true,
                fires_second: true,
            }),
        }))
    }

    /// Returns the first scheduled time after `instant`; `None` if there is none before 2101.
    pub fn after(&self, instant: Wall) -> Option<Wall> {
        match &self.0 {
            ScheduleKind::Every(every) => (instant.0 / every)
                .checked_add(1)?
                .checked_mul(*every)
                .map(Wall),
            ScheduleKind::At(at) => (*at > instant).then_some(*at),
            ScheduleKind::Fields(local_times) => {
                let next = i64::try_from(instant.0 / 1_000 + 1).ok()?;
                let found = local_times.first(Timestamp::from_second(next).ok()?)?;
                u64::try_from(found.as_millisecond()).ok().map(Wall)
            }
        }
    }

    /// Formats a timestamp as RFC 3339 in the schedule's time zone.
    pub fn local(&self, instant: Wall) -> String {
        let ScheduleKind::Fields(ZonedCronSchedule { zone, .. }) = &self.0 else {
            return instant.to_string();
        };
        if *zone == TimeZone::UTC {
            return instant.to_string();
        }
        let instant = Timestamp::from(instant);
        let offset = zone.to_offset(instant);
        instant.display_with_offset(offset).to_string()
    }

    /// Iterates over the scheduled times after `instant`.
    pub fn following(&self, instant: Wall) -> impl Iterator<Item = Wall> + '_ {
        std::iter::successors(self.after(instant), |last| self.after(*last))
    }
}

impl ZonedCronSchedule {
    /// Returns the first scheduled time at or after `from`, which must be a whole second.
    fn first(&self, mut from: Timestamp) -> Option<Timestamp> {
        loop {
            let offset = self.zone.to_offset(from);
            let mut local = offset.to_datetime(from);
            let next = from.checked_add(SECOND).ok()?;

            if let Some(change) = self.zone.preceding(next).next() {
                let at = change.timestamp();
                let offset = self.zone.to_offset(at.checked_sub(SECOND).ok()?);
                // Local time at the transition, under the old offset.
                let shown = offset.to_datetime(at);
                let is_skipped = || {
                    self.fields
                        .first_from(shown)
                        .is_some_and(|found| found < local)
                };
                if self.fills_gap && at == from && is_skipped() {
                    return Some(from);
                }
                if !self.fires_second {
                    local = local.max(shown);
                }
            }

            let found = self.fields.first_from(local)?;
            let instant = offset.to_timestamp(found).ok()?;
            match self.zone.following(from).next() {
                Some(change) if change.timestamp() <= instant => from = change.timestamp(),
                // The local time repeats after the DST transition, and only the second occurrence
                // counts.
                Some(change)
                    if !self.fires_first
                        && found >= change.offset().to_datetime(change.timestamp()) =>
                {
                    from = change.timestamp();
                }
                Some(_) | None => return Some(instant),
            }
        }
    }
}

#[cfg(test)]
mod tests;
