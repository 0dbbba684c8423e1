//! Keeps the secrets of URLs out of messages, and out of the list of processes.

/// The parts of a URL before its fragment. The login and the query are often secret.
pub struct Url<'a> {
    /// What precedes `://`.
    pub scheme: &'a str,
    /// With its `@`.
    login: &'a str,
    /// The host with its port.
    pub server: &'a str,
    path: &'a str,
    /// With its `?`.
    query: &'a str,
}

impl<'a> Url<'a> {
    /// Takes a URL apart, without checking it. Missing parts are empty.
    pub fn split(url: &'a str) -> Self {
        let before = |text: &'a str, mark| text.split_at(text.find(mark).unwrap_or(text.len()));
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (rest, query) = before(before(rest, '#').0, '?');
        let (authority, path) = before(rest, '/');
        let (login, server) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        Url {
            scheme,
            login,
            server,
            path,
            query,
        }
    }

    /// The URL as all users may read it.
    pub fn without_secrets(&self) -> String {
        format!("{}://{}{}", self.scheme, self.server, self.path)
    }

    /// Removes the secrets from a text that may quote the URL, or parts of it.
    pub fn hide_secrets_in(&self, text: &str) -> String {
        text.replace(self.query, "").replace(self.login, "")
    }
}

/// A line for `curl --config`. All users of a machine can read the arguments of a process, but not its input.
pub fn curl_option(key: &str, value: &str) -> String {
    let value = value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n");
    format!("{key} = \"{value}\"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_login_and_the_query_are_hidden() {
        for (url, shown) in [
            ("https://a:b@nas:1/x.img?key=c", "https://nas:1/x.img"),
            ("http://a@nas?mail=a@b/c", "http://nas"),
            ("http://nas/a@b", "http://nas/a@b"),
        ] {
            assert_eq!(Url::split(url).without_secrets(), shown);
            assert_eq!(Url::split(url).hide_secrets_in(url), shown);
        }
    }

    #[test]
    fn a_value_stays_one_option_of_curl() {
        assert_eq!(curl_option("url", "a\\\"\nb").trim_end(), r#"url = "a\\\"\nb""#);
    }
}
