//! Clock access and AWS-compatible timestamp formats.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

const MONTHS: [&str; 12] = [
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
];

#[expect(
    clippy::disallowed_methods,
    reason = "the supervisor uses no other module, so it has a clock of its own"
)]
pub(super) fn now() -> Instant {
    Instant::now()
}

/// Milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Timestamp(pub(super) u64);

impl Timestamp {
    #[expect(
        clippy::disallowed_methods,
        reason = "the supervisor uses no other module, so it has a clock of its own"
    )]
    pub(super) fn now() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        Self(since.map_or(0, |since| {
            u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
        }))
    }

    /// The year, month and day in UTC.
    fn date(self) -> (u64, usize, u64) {
        // Years begin in March here, so that a leap day is the last day of its year.
        let days = self.0 / 1000 / 86_400 + 719_468;
        let era = days / 146_097;
        let day = days % 146_097;
        let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
        let day = day - (365 * year + year / 4 - year / 100);
        let month = (5 * day + 2) / 153;
        let day = day - (153 * month + 2) / 5 + 1;
        let month = if month < 10 { month + 3 } else { month - 9 };
        let year = era * 400 + year + u64::from(month <= 2);
        (year, usize::try_from(month).unwrap_or(1), day)
    }

    /// The time of day in UTC, such as `19:19:06`.
    fn time(self) -> String {
        let seconds = self.0 / 1000;
        let hour = seconds / 3600 % 24;
        let minute = seconds / 60 % 60;
        let second = seconds % 60;
        format!("{hour:02}:{minute:02}:{second:02}")
    }

    /// Formats as ISO 8601 with milliseconds, such as `2026-07-10T19:19:06.042Z`.
    pub(super) fn iso(self) -> String {
        let seconds = self.iso_seconds();
        format!("{}.{:03}Z", seconds.trim_end_matches('Z'), self.0 % 1000)
    }

    /// Formats as ISO 8601 with whole seconds, such as `2026-07-10T19:19:06Z`.
    pub(super) fn iso_seconds(self) -> String {
        let (year, month, day) = self.date();
        format!("{year:04}-{month:02}-{day:02}T{}Z", self.time())
    }

    /// Formats as in the Common Log Format, such as `10/Jul/2026:19:19:06 +0000`.
    pub(super) fn access_log(self) -> String {
        let (year, month, day) = self.date();
        let month = MONTHS[month - 1];
        format!("{day:02}/{month}/{year:04}:{} +0000", self.time())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_match_aws_formats() {
        let time = Timestamp(1_783_711_146_042);
        assert_eq!(time.iso(), "2026-07-10T19:19:06.042Z");
        assert_eq!(time.access_log(), "10/Jul/2026:19:19:06 +0000");
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (1_709_251_200, "2024-03-01T00:00:00Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
            (1_798_761_599, "2026-12-31T23:59:59Z"),
        ] {
            assert_eq!(Timestamp(seconds * 1000).iso_seconds(), text);
        }
    }
}
