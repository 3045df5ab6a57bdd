//! Parses SQS queue names, URLs and ARNs, and extracts their region.

use maelstrom_base::id::ComponentName;

use crate::address;
use crate::validation::ValueError;

/// DNS labels that identify an SQS host. The region follows the label, or precedes it for `queue`.
const SQS_HOST_LABELS: [&str; 3] = ["sqs", "sqs-fips", "queue"];

/// The longest queue name in bytes, `.fifo` included: the limit of SQS.
const QUEUE_NAME_MAX: usize = 80;
/// The longest queue or endpoint URL in bytes: far more than a host name, an account and a queue
/// name take.
const URL_MAX: usize = 1_024;

/// The region in the host of a queue's URL: `sqs.eu-west-1.amazonaws.com` or
/// `eu-west-1.queue.amazonaws.com`, also after the name of a VPC endpoint, and in LocalStack's
/// form.
pub(super) fn region_of(url: &str) -> Option<&str> {
    let (_, rest) = url.split_once("://")?;
    let host = rest.split(['/', ':']).next()?;
    host.split('.')
        .any(|label| SQS_HOST_LABELS.contains(&label))
        .then(|| host.split('.').find(|label| is_region(label)))?
}

/// The component and port in an `http` URL whose host is a single label other than `localhost`.
/// Only the URL decides, so creating or removing a component never redirects an endpoint.
pub(super) fn component_of(url: &str) -> Option<(ComponentName, Option<u16>)> {
    let authority = url.strip_prefix("http://")?.split('/').next()?;
    let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
    let host = host.to_ascii_lowercase();
    if host == "localhost" || host.contains('.') {
        return None;
    }
    Some((host.parse().ok()?, port.parse().ok()))
}

/// Whether a label looks like an AWS region, such as `eu-west-1` or `us-gov-west-1`.
fn is_region(label: &str) -> bool {
    let mut parts = label.rsplit('-');
    let number = parts.next().unwrap_or_default();
    let words: Vec<&str> = parts.collect();
    let is_word = |word: &&str| !word.is_empty() && word.bytes().all(|b| b.is_ascii_lowercase());
    (1..=2).contains(&number.len())
        && number.bytes().all(|b| b.is_ascii_digit())
        && words.len() >= 2
        && words.iter().all(is_word)
        && words.last().is_some_and(|first| first.len() == 2)
}

/// Converts a queue ARN (`arn:PARTITION:sqs:REGION:ACCOUNT:NAME`) to the queue's URL.
fn url_of(arn: &str) -> Option<String> {
    let [_, partition, "sqs", region, account, name] = arn.split(':').collect::<Vec<_>>()[..]
    else {
        return None;
    };
    let is_account = account.len() == 12 && account.bytes().all(|b| b.is_ascii_digit());
    let end = if partition == "aws-cn" { ".cn" } else { "" };
    (is_region(region) && is_account)
        .then(|| format!("https://sqs.{region}.amazonaws.com{end}/{account}/{name}"))
}

/// Parses the name, URL or ARN of a queue, or the start of queue names if `prefix`. An ARN is
/// converted to its URL.
pub(super) fn parse_queue(text: &str, prefix: bool) -> Result<String, ValueError> {
    let form = "a queue URL, ARN or name ([A-Za-z0-9_-], at most 80 bytes, ending in `.fifo` for a \
                FIFO queue)";
    if text.starts_with("arn:") && !prefix {
        let url = url_of(text).ok_or_else(|| {
            ValueError::new(
                "is not a valid SQS queue ARN",
                "arn:aws:sqs:REGION:ACCOUNT:NAME",
            )
        })?;
        return parse_queue(&url, false);
    }
    if text.contains("://") && !prefix {
        let url = parse_url(text)?;
        let name = url.rsplit('/').next().unwrap_or_default();
        return parse_queue(name, false).map(|_| url);
    }

    let name = if prefix {
        text
    } else {
        text.strip_suffix(".fifo").unwrap_or(text)
    };
    let inner = |b: u8| b.is_ascii_alphanumeric() || b == b'_' || b == b'-';
    if name.is_empty() || text.len() > QUEUE_NAME_MAX || !name.bytes().all(inner) {
        return Err(if prefix {
            ValueError::new(
                "is not a valid queue name prefix",
                "[A-Za-z0-9_-], at most 80 bytes, not a URL",
            )
        } else {
            ValueError::new("is not a valid queue name", form)
        });
    }
    Ok(text.to_owned())
}

/// Accepts `http` or `https`, a host with an optional port, and a path; no login, query or
/// fragment.
pub(super) fn parse_url(text: &str) -> Result<String, ValueError> {
    let reject = |problem: &str| {
        Err(ValueError::new(
            problem,
            "http(s)://HOST[:PORT][/PATH], at most 1024 bytes",
        ))
    };

    let Some(rest) = text
        .strip_prefix("https://")
        .or_else(|| text.strip_prefix("http://"))
    else {
        return reject("is not an http or https URL");
    };
    if text.len() > URL_MAX {
        return reject("is too long");
    }

    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if host.contains('@') {
        return reject("must not contain credentials (use `sqs.credentials`)");
    }
    let is_host = |name: &str| {
        !name.starts_with('*')
            && (address::parse_host(name).is_ok() || name.parse::<ComponentName>().is_ok())
    };
    if !address::without_port(host).is_some_and(is_host) {
        return reject("has an invalid host or port");
    }
    if !path.is_empty() && (address::target(path).is_err() || path.contains('?')) {
        return reject("contains a query string or characters that must be percent-encoded");
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_label_http_host_is_a_component() {
        for (url, port) in [
            ("http://my_queue:9324/a", Some(9324)),
            ("http://my_queue", None),
        ] {
            assert!(parse_url(url).is_ok());
            assert_eq!(component_of(url), Some(("my_queue".parse().unwrap(), port)));
        }
        for url in [
            "http://LOCALHOST:1",
            "http://10.0.0.1",
            "http://[::1]:1",
            "http://queue.lan",
            "https://queue",
        ] {
            assert_eq!(component_of(url), None, "{url}");
        }
    }

    #[test]
    fn the_region_is_read_from_every_form_of_a_queues_url() {
        for (url, region) in [
            (
                "https://sqs.eu-west-1.amazonaws.com/123456789012/orders",
                Some("eu-west-1"),
            ),
            (
                "https://sqs.cn-north-1.amazonaws.com.cn/123456789012/orders",
                Some("cn-north-1"),
            ),
            (
                "https://sqs-fips.us-gov-west-1.amazonaws.com/1/q",
                Some("us-gov-west-1"),
            ),
            (
                "https://us-west-2.queue.amazonaws.com/123456789012/orders",
                Some("us-west-2"),
            ),
            (
                "https://vpce-0a1-b2.sqs.ap-southeast-2.vpce.amazonaws.com/1/q",
                Some("ap-southeast-2"),
            ),
            (
                "http://sqs.us-east-1.localhost.localstack.cloud:4566/000000000000/q",
                Some("us-east-1"),
            ),
            ("http://localhost:4566/000000000000/q", None),
            ("https://my-app-1.example.com/q", None),
            ("orders", None),
        ] {
            assert_eq!(region_of(url), region, "{url}");
        }
    }

    #[test]
    fn an_arn_becomes_the_url_that_it_stands_for() {
        let url =
            parse_queue("arn:aws:sqs:eu-west-1:123456789012:orders.fifo", false).expect("a queue");
        assert_eq!(
            url,
            "https://sqs.eu-west-1.amazonaws.com/123456789012/orders.fifo"
        );
        for wrong in [
            "arn:aws:sns:eu-west-1:123456789012:a",
            "arn:aws:sqs::123456789012:a",
            "arn:aws:sqs:eu-west-1:1:a",
        ] {
            assert!(parse_queue(wrong, false).is_err(), "{wrong}");
        }
    }
}
