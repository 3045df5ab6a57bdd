//! Parses `--since` and `--until`: a relative duration, a time of day or a date.

use std::str::FromStr;
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use maelstrom_base::time::Wall;
use maelstrom_model::units::parse_duration;

use crate::exit::Failure;

pub(crate) const FORMAT_HINT: &str = "use a duration such as 10m, a local time such as 14:05, \"yesterday \
                     14:05\" or \"2026-01-31 14:05\", or an RFC 3339 timestamp such as \
                     2026-01-31T14:05:00Z";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeSpec {
    Ago(Duration),
    Exact(Wall),
    Local(DateTime),
    Today(Time),
    Yesterday(Time),
}

impl FromStr for TimeSpec {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let time = |text: &str| match text.trim() {
            "" => Some(Time::midnight()),
            text if text.find(':') == Some(1) => format!("0{text}").parse().ok(),
            text => text.parse().ok(),
        };
        let day = |word| time(text.strip_prefix(word)?);

        parse_duration(text)
            .ok()
            .map(Self::Ago)
            .or_else(|| Wall::parse(text).map(Self::Exact))
            .or_else(|| text.parse().ok().map(Self::Local))
            .or_else(|| day("yesterday").map(Self::Yesterday))
            .or_else(|| day("today").map(Self::Today))
            .or_else(|| {
                if text.contains(':') {
                    time(text).map(Self::Today)
                } else {
                    None
                }
            })
            .ok_or(FORMAT_HINT)
    }
}

impl TimeSpec {
    fn wall(self, now: Wall, zone: &TimeZone) -> Wall {
        let today = zone.to_datetime(Timestamp::from(now)).date();
        let local = match self {
            Self::Ago(time) => return Wall(now.since(Wall(0).after(time)).as_millis() as u64),
            Self::Exact(at) => return at,
            Self::Local(local) => local,
            Self::Today(time) => DateTime::from_parts(today, time),
            Self::Yesterday(time) => DateTime::from_parts(today.yesterday().unwrap_or(today), time),
        };

        let millis = zone
            .to_timestamp(local)
            .map_or(i64::MAX, |at| at.as_millisecond());
        Wall(u64::try_from(millis).unwrap_or(0))
    }
}

/// Resolves `--since` and `--until` to timestamps.
pub(crate) fn range(
    since: Option<TimeSpec>,
    until: Option<TimeSpec>,
    now: Wall,
) -> Result<(Option<Wall>, Option<Wall>), Failure> {
    let wall = |moment: TimeSpec| moment.wall(now, &local_zone());
    match (since.map(wall), until.map(wall)) {
        (Some(since), Some(until)) if since > until => Err(Failure::usage(format!(
            "--since ({since}) must not be later than --until ({until})"
        ))),
        range => Ok(range),
    }
}

/// Resolves the local time zone as `date` does.
fn local_zone() -> TimeZone {
    let named = std::env::var("TZ").ok().and_then(|name| {
        let name = name.trim_start_matches(':');
        TimeZone::get(name).or_else(|_| TimeZone::posix(name)).ok()
    });
    let of_system = || TimeZone::tzif("Local", &std::fs::read("/etc/localtime").ok()?).ok();
    named.or_else(of_system).unwrap_or(TimeZone::UTC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_without_offset_is_local_and_a_duration_is_before_now() {
        let now = Wall::parse("2026-07-01T23:00:00Z").expect("a time");
        let zone = TimeZone::get("Europe/Berlin").expect("a zone");
        for (text, expected) in [
            ("90m", "2026-07-01T21:30:00Z"),
            ("0:30", "2026-07-01T22:30:00Z"),
            ("yesterday 14:05", "2026-07-01T12:05:00Z"),
            ("yesterday", "2026-06-30T22:00:00Z"),
            ("2026-01-31 14:05", "2026-01-31T13:05:00Z"),
            ("2026-01-31", "2026-01-30T23:00:00Z"),
            ("2026-01-31T14:05:00-01:00", "2026-01-31T15:05:00Z"),
        ] {
            let moment: TimeSpec = text.parse().expect(text);
            assert_eq!(moment.wall(now, &zone).to_string(), expected, "{text}");
        }
        assert!(
            ["", "soon", "25:00"]
                .iter()
                .all(|text| text.parse::<TimeSpec>().is_err())
        );
    }
}
