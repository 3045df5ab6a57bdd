//! "Did you mean" suggestions based on edit distance.

/// Maximum edit distance. Two allows one typo in each half of a compound name; with three, most
/// short names would match each other.
const DISTANCE_MAX: usize = 2;

/// Maximum input length. The comparison is quadratic, and no name exceeds 60 bytes.
const LENGTH_MAX: usize = 80;

/// Returns the name closest to `word`, ignoring case: at most two edits away, with at most half of
/// its characters changed. The first name wins ties.
pub fn nearest<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if word.len() > LENGTH_MAX {
        return None;
    }

    let word = word.to_lowercase();
    let letters = word.chars().count();
    let near = names.into_iter().filter_map(|name| {
        if name.len().abs_diff(word.len()) > DISTANCE_MAX * 4 {
            return None;
        }
        let edits = strsim::osa_distance(&word, &name.to_lowercase());
        let is_near = edits <= DISTANCE_MAX && edits * 2 <= letters.max(name.chars().count());
        is_near.then_some((edits, name))
    });
    near.min_by_key(|(edits, _)| *edits).map(|(_, name)| name)
}

/// Formats a suggestion as the last clause of an error message. Empty if there is none.
pub fn did_you_mean(separator: char, name: Option<&str>) -> String {
    name.map_or_else(String::new, |name| {
        format!("{separator} did you mean {name}?")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_name_is_proposed_and_a_far_one_is_not() {
        let names = ["health", "env", "memory", "start_timeout"];
        assert_eq!(nearest("helth", names), Some("health"));
        assert_eq!(nearest("Start-Timeout", names), Some("start_timeout"));
        assert_eq!(nearest("mmeroy", names), Some("memory"));
        for slip in ["en", "ennv", "enu", "evn"] {
            assert_eq!(nearest(slip, names), Some("env"), "{slip}");
        }
        assert_eq!(nearest("es", names), None);
        assert_eq!(nearest("flavour", names), None);
    }
}
