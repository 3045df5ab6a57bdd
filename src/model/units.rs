//! Parsing and canonical formatting of human-readable durations and byte sizes.

use std::time::Duration;

use crate::validation::ValueError;

/// Duration syntax, for error messages.
pub const DURATION_FORM: &str = "a number with unit ms, s, m, h or d, such as 10s";
/// Byte size syntax, for error messages.
pub const BYTES_FORM: &str = "a number with unit B, KiB, MiB, GiB, TiB (powers of 1024) or KB, MB, GB, TB (powers of 1000), such as 128MiB";

/// Duration units and their length in milliseconds, in the order in which they must appear (largest
/// first). Days are 24 hours long and are formatted as hours.
const DURATION_UNITS: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];

/// Size units and their value in bytes. When formatting, the first of two equally suitable units is
/// used.
const BYTE_UNITS: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
    ("B", 1),
];

/// Maximum digits on each side of the decimal point; 18 always fit a `u64`.
const DIGITS_MAX: usize = 18;

/// Parses `1h30m`, `250ms`, `1.5s` or a bare number of seconds. Units go from large to small, each
/// at most once.
///
/// # Errors
/// The text is anything else, finer than a millisecond, or longer than 2^64 milliseconds.
pub fn parse_duration(text: &str) -> Result<Duration, ValueError> {
    let reject = |problem: &str| ValueError::new(problem, DURATION_FORM);
    let mut rest = text.trim();
    if let Some((number, "")) = split_number(rest) {
        let millis = scale(number, 1_000).ok_or_else(|| reject("is not a valid duration"))?;
        return exact(millis)
            .map(Duration::from_millis)
            .ok_or_else(|| reject("is not a whole number of milliseconds"));
    }

    let mut total: u64 = 0;
    let mut units = DURATION_UNITS.as_slice();
    while !rest.is_empty() {
        let (number, after) =
            split_number(rest).ok_or_else(|| reject("is not a valid duration"))?;
        let after = after.trim_start();
        let end = after
            .find(|c: char| !c.is_ascii_alphabetic())
            .unwrap_or(after.len());
        let (unit, after) = after.split_at(end);
        if !DURATION_UNITS.iter().any(|&(name, _)| name == unit) {
            return Err(reject("is not a valid duration"));
        }

        let at = units
            .iter()
            .position(|&(name, _)| name == unit)
            .ok_or_else(|| {
                reject(
                    "has repeated or out-of-order units (write the largest first, as in `1h30m`)",
                )
            })?;

        let millis = scale(number, units[at].1).ok_or_else(|| reject("is too long"))?;
        let millis =
            exact(millis).ok_or_else(|| reject("is not a whole number of milliseconds"))?;
        total = total
            .checked_add(millis)
            .ok_or_else(|| reject("is too long"))?;

        units = &units[at + 1..];
        rest = after.trim_start();
    }

    if units.len() == DURATION_UNITS.len() {
        return Err(reject("is not a valid duration"));
    }
    Ok(Duration::from_millis(total))
}

/// Formats a duration canonically: `1h30m`, `5m`, `250ms`, `0s`. Truncates to milliseconds, the
/// precision of [`parse_duration`].
pub fn format_duration(duration: Duration) -> String {
    let mut rest = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    if rest == 0 {
        return "0s".to_owned();
    }

    let mut text = String::new();
    for (unit, millis) in &DURATION_UNITS[1..] {
        let count = rest / millis;
        rest %= millis;
        if count > 0 {
            text.push_str(&count.to_string());
            text.push_str(unit);
        }
    }
    text
}

/// Parses `128MiB`, `1.5GB`, `64 Ki` or a bare number of bytes. Case does not matter. A fraction of
/// a byte is dropped.
///
/// # Errors
/// The text is anything else. `128M` is refused because Docker reads it as `1024 x 1024` and
/// Kubernetes as `1000 x 1000`.
pub fn parse_bytes(text: &str) -> Result<u64, ValueError> {
    let reject = |problem: &str| ValueError::new(problem, BYTES_FORM);
    let (number, unit) = split_number(text.trim()).ok_or_else(|| reject("is not a valid size"))?;
    let unit = unit.trim_start();
    let same =
        |name: &str| name.eq_ignore_ascii_case(unit) || (unit.len() == 2 && is_binary(name, unit));
    let factor = match unit {
        "" => 1,
        _ => match BYTE_UNITS.iter().find(|(name, _)| same(name)) {
            Some((_, factor)) => *factor,
            None if ["k", "m", "g", "t"]
                .iter()
                .any(|letter| letter.eq_ignore_ascii_case(unit)) =>
            {
                return Err(reject("has an ambiguous unit (decimal or binary)"));
            }
            None => return Err(reject("is not a valid size")),
        },
    };
    scale(number, factor)
        .map(|(whole, _)| whole)
        .ok_or_else(|| reject("is too large"))
}

/// Parses a byte size as Docker does: `512m` and `512MB` are 512 MiB.
pub fn parse_docker_bytes(text: &str) -> Option<u64> {
    let lower = text.trim().to_ascii_lowercase();
    let rest = lower.trim_end_matches('b').trim_end_matches('i');
    let unit = "kmgt".find(|unit| rest.ends_with(unit));
    let number: f64 = rest[..rest.len() - usize::from(unit.is_some())]
        .trim()
        .parse()
        .ok()?;
    let factor = unit.map_or(1, |unit| 1_u64 << (10 * (unit + 1)));
    number
        .is_finite()
        .then_some((number.max(0.0) * factor as f64) as u64)
}

/// Whether `unit` is the two-letter spelling of a binary unit: `Mi` for `MiB`.
fn is_binary(name: &str, unit: &str) -> bool {
    name.len() == 3
        && name
            .get(..2)
            .is_some_and(|start| start.eq_ignore_ascii_case(unit))
}

/// Formats a byte size canonically and losslessly, in the unit that gives the smallest integer.
pub fn format_bytes(bytes: u64) -> String {
    if bytes == 0 {
        return "0B".to_owned();
    }
    let mut best = (bytes, "B");
    for (unit, factor) in BYTE_UNITS {
        if bytes.is_multiple_of(factor) && bytes / factor < best.0 {
            best = (bytes / factor, unit);
        }
    }
    format!("{}{}", best.0, best.1)
}

/// Reads the booleans of YAML 1.1, as Docker Compose does.
pub fn parse_boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Some(true),
        "false" | "no" | "off" | "n" => Some(false),
        _ => None,
    }
}

/// Formats a byte size for display, with one decimal: `18.8GiB`.
pub fn round_bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes}B");
    }

    // Use integer tenths to avoid floating-point rounding up.
    let mut tenths = u128::from(bytes) * 10 / 1024;
    let mut unit = 0;
    while tenths >= 10 * 1024 && unit + 1 < UNITS.len() {
        tenths /= 1024;
        unit += 1;
    }
    match tenths % 10 {
        0 => format!("{}{}", tenths / 10, UNITS[unit]),
        rest => format!("{}.{rest}{}", tenths / 10, UNITS[unit]),
    }
}

/// Parses a number with at most three decimals as thousandths: `0.5` is 500.
pub(crate) fn parse_thousandths(text: &str) -> Option<u64> {
    match split_number(text)? {
        (number, "") => scale(number, 1_000).and_then(exact),
        _ => None,
    }
}

/// Splits the decimal number off the start of a text: the digits before and after its point, and
/// what follows.
fn split_number(text: &str) -> Option<((&str, &str), &str)> {
    let end = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let (whole, rest) = text.split_at(end);
    let (part, rest) = match rest.strip_prefix('.') {
        Some(rest) => {
            let end = rest
                .find(|c: char| !c.is_ascii_digit())
                .unwrap_or(rest.len());
            if end == 0 {
                return None;
            }
            rest.split_at(end)
        }
        None => ("", rest),
    };
    (!whole.is_empty() && whole.len() <= DIGITS_MAX && part.len() <= DIGITS_MAX)
        .then_some(((whole, part), rest))
}

/// Multiplies a decimal by `factor`. Returns the integer part and whether the result is exact, or
/// `None` on overflow.
fn scale((whole, part): (&str, &str), factor: u64) -> Option<(u64, bool)> {
    let factor = u128::from(factor);
    let (part, power) = match part {
        "" => (0, 1),
        _ => (
            part.parse::<u128>().ok()?,
            10u128.checked_pow(u32::try_from(part.len()).ok()?)?,
        ),
    };
    let fraction = part.checked_mul(factor)?;
    let total = whole
        .parse::<u128>()
        .ok()?
        .checked_mul(factor)?
        .checked_add(fraction / power)?;
    Some((u64::try_from(total).ok()?, fraction % power == 0))
}

fn exact((whole, lossless): (u64, bool)) -> Option<u64> {
    lossless.then_some(whole)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations_parse_leniently_and_format_canonically() {
        for (text, millis, written) in [
            ("1h30m", 5_400_000, "1h30m"),
            ("90m", 5_400_000, "1h30m"),
            ("300s", 300_000, "5m"),
            ("300", 300_000, "5m"),
            ("0.25", 250, "250ms"),
            (" 1.5 s ", 1_500, "1s500ms"),
            ("1h 30m", 5_400_000, "1h30m"),
            ("1d12h", 129_600_000, "36h"),
            ("0", 0, "0s"),
        ] {
            let read = parse_duration(text).expect(text);
            assert_eq!(read, Duration::from_millis(millis), "{text}");
            assert_eq!(format_duration(read), written);
        }
    }

    #[test]
    fn invalid_duration_error_shows_the_expected_syntax() {
        let refused = [
            "",
            "s",
            "5 parsecs",
            "-1s",
            "1e3",
            "5m1h",
            "1s1s",
            "1.s",
            ".5s",
            "0.1ms",
            "1h30",
            "+1s",
            "１s",
        ];
        for text in refused
            .into_iter()
            .chain(["9999999999999999999s", "999999999999999999h"])
        {
            let refusal = parse_duration(text).expect_err(text);
            assert_eq!(refusal.allowed, DURATION_FORM);
        }
    }

    #[test]
    fn byte_sizes_parse_leniently_and_format_canonically() {
        for (text, bytes, written) in [
            ("128MiB", 128 << 20, "128MiB"),
            ("128 mib", 128 << 20, "128MiB"),
            ("128Mi", 128 << 20, "128MiB"),
            ("131072KiB", 128 << 20, "128MiB"),
            ("1.5GB", 1_500_000_000, "1500MB"),
            ("128MB", 128_000_000, "128MB"),
            ("0.3KiB", 307, "307B"),
            ("1024", 1024, "1KiB"),
            ("0", 0, "0B"),
        ] {
            assert_eq!(parse_bytes(text).expect(text), bytes, "{text}");
            assert_eq!(format_bytes(bytes), written);
        }
    }

    #[test]
    fn ambiguous_single_letter_unit_is_rejected() {
        assert!(
            parse_bytes("128M")
                .expect_err("M")
                .problem
                .contains("ambiguous unit")
        );
        for text in ["", "MiB", "-1", "12 apples", "99999999TiB", "1.MiB", "1e9"] {
            assert_eq!(parse_bytes(text).expect_err(text).allowed, BYTES_FORM);
        }
    }

    proptest! {
        #[test]
        fn formatted_values_are_parsed_back(millis: u64, bytes: u64) {
            let duration = Duration::from_millis(millis);
            if millis < 1 << 60 {
                prop_assert_eq!(parse_duration(&format_duration(duration)).ok(), Some(duration));
            }
            let bytes = bytes >> 5;
            prop_assert_eq!(parse_bytes(&format_bytes(bytes)).ok(), Some(bytes));
        }

        #[test]
        fn parsers_never_panic(text in "[0-9.hmsKMGiB -]{0,24}|\\PC{0,24}") {
            let _ = (parse_duration(&text), parse_bytes(&text), parse_thousandths(&text));
        }
    }
}
