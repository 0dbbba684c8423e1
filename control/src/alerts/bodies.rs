//! Writes a message as a mail, or as the JSON that a webhook expects. Users' text is never taken for markup or a mention.

use data_encoding::{BASE64, BASE64_MIME};
use serde_json::{Value, json};
use unibody_state::{Mail, Webhook, WebhookFormat};

use super::plan::Message;

/// Longest subject, in characters.
const SUBJECT_MAX: usize = 200;
/// Longest text for a chat, in characters. Slack takes 3,000 in a block, Discord 4,096 in an embed, and Teams 28 KB in all.
const CHAT_TEXT_MAX: usize = 2900;
const TEAMS_CONDITIONS_MAX: usize = 8;

fn shortened(text: &str, most: usize) -> String {
    text.char_indices()
        .nth(most)
        .map_or(text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

/// A header in any language, by RFC 2047.
fn header(text: &str) -> String {
    let text = shortened(text, SUBJECT_MAX).replace(char::is_control, " ");
    if text.is_ascii() && !text.contains("=?") {
        return text;
    }
    let (mut rest, mut words) = (&*text, Vec::new());
    while !rest.is_empty() {
        let word;
        (word, rest) = rest.split_at(rest.floor_char_boundary(30));
        words.push(format!("=?utf-8?B?{}?=", BASE64.encode(word.as_bytes())));
    }
    words.join("\r\n ")
}

pub(super) fn letter(Mail { from, to, .. }: &Mail, message: &Message, now: u64) -> String {
    let date = unibody_client::text::timestamp(now).strftime("%a, %-d %b %Y %H:%M:%S +0000");
    let (subject, body) = (
        header(&message.subject),
        BASE64_MIME.encode(message.text.replace('\n', "\r\n").as_bytes()),
    );
    format!(
        "From: Unibody <{from}>\r\nTo: <{to}>\r\nSubject: [Unibody] {subject}\r\nDate: {date}\r\nMessage-ID: <{:x}.{from}>\r\n\
         Auto-Submitted: auto-generated\r\nMIME-Version: 1.0\r\nContent-Type: text/plain; charset=utf-8\r\n\
         Content-Transfer-Encoding: base64\r\n\r\n{body}",
        crate::random::random()
    )
}

fn format_of(url: &str) -> Option<WebhookFormat> {
    let url: axum::http::Uri = url.parse().ok()?;
    let host = format!(".{}", url.host()?.to_ascii_lowercase());
    let is = |domains: &[&str]| domains.iter().any(|domain| host.ends_with(domain));
    match url.path() {
        _ if is(&[
            ".logic.azure.com",
            ".api.powerplatform.com",
            ".webhook.office.com",
        ]) =>
        {
            Some(WebhookFormat::Teams)
        }
        // The workflows of Slack, and Discord's address for Slack's clients, read `text` of our own JSON.
        path if is(&[".hooks.slack.com"]) && path.starts_with("/services/") => Some(WebhookFormat::Slack),
        path if is(&[".discord.com", ".discordapp.com"]) && !path.ends_with("/slack") => {
            Some(WebhookFormat::Discord)
        }
        _ => None,
    }
}

pub(super) fn json(hook: &Webhook, message: &Message, now: u64) -> Value {
    let (subject, text) = (
        shortened(&message.subject, SUBJECT_MAX),
        shortened(message.text.trim_end(), CHAT_TEXT_MAX),
    );
    let mut own = json!({ "subject": message.subject, "text": message.text, "time": now, "open": message.open, "ended": message.ended });
    match hook
        .format
        .or_else(|| format_of(&hook.url.0))
        .unwrap_or(WebhookFormat::Json)
    {
        WebhookFormat::Json => own,
        // Other flows at the same hosts may read our own keys.
        WebhookFormat::Teams => {
            // Unlike a TextBlock, a TextRun has no Markdown.
            let line = |text: &str, weight| json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": text, "weight": weight }] });
            let lines = text
                .lines()
                .filter(|text| !text.is_empty())
                .map(|text| line(text, "Default"));
            let card = json!({ "type": "AdaptiveCard", "version": "1.2", "body": Vec::from_iter([line(&subject, "Bolder")].into_iter().chain(lines)) });
            own["text"] = text.into();
            for key in ["open", "ended"] {
                own[key]
                    .as_array_mut()
                    .into_iter()
                    .for_each(|all| all.truncate(TEAMS_CONDITIONS_MAX));
            }
            own["type"] = "message".into();
            own["attachments"] =
                json!([{ "contentType": "application/vnd.microsoft.card.adaptive", "content": card }]);
            own
        }
        WebhookFormat::Slack => json!({
            "text": subject.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
            "blocks": [{ "type": "section", "text": { "type": "plain_text", "text": text, "emoji": false } }],
        }),
        WebhookFormat::Discord => {
            let code = |text: &str| format!("```\n{}\n```", text.replace('`', "'"));
            json!({ "content": code(&subject), "embeds": [{ "description": code(&text) }], "allowed_mentions": { "parse": [] } })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(url: &str) -> Value {
        let hook = Webhook {
            url: unibody_state::Secret(url.into()),
            secret: None,
            format: None,
        };
        json(
            &hook,
            &Message {
                subject: "<!channel> 倉庫".into(),
                text: "```@everyone ".repeat(999),
                ..Message::default()
            },
            1,
        )
    }

    #[test]
    fn each_chat_gets_its_own_form_within_its_limits() {
        let teams = body("https://prod-1.westeurope.logic.azure.com:443/workflows/a?sig=b");
        assert_eq!(
            teams["attachments"][0]["content"]["body"][0]["inlines"][0]["text"],
            teams["subject"]
        );
        assert_eq!(teams["type"], "message");
        let slack = body("https://hooks.slack.com/services/a");
        assert_eq!(slack["text"], "&lt;!channel&gt; 倉庫");
        assert!(
            slack["blocks"][0]["text"]["text"]
                .as_str()
                .unwrap()
                .chars()
                .count()
                <= 3000
        );
        let discord = body("https://discord.com/api/webhooks/1/a");
        assert_eq!(
            discord["embeds"][0]["description"]
                .as_str()
                .unwrap()
                .matches("```")
                .count(),
            2
        );
        assert_eq!(discord["allowed_mentions"], json!({ "parse": [] }));
        for url in [
            "https://notdiscord.com/",
            "https://discord.com/api/webhooks/1/a/slack",
        ] {
            assert_eq!(body(url).as_object().unwrap().len(), 5, "{url}");
        }
    }

    #[test]
    fn a_subject_in_any_language_arrives_whole() {
        let subject = "Sicherung nach /mnt/Büro/倉庫のバックアップ ist überfällig";
        let word = |word: &str| {
            String::from_utf8(BASE64.decode(&word.as_bytes()[10..word.len() - 2]).unwrap()).unwrap()
        };
        assert_eq!(
            String::from_iter(header(subject).split("\r\n ").map(word)),
            subject
        );
        assert_eq!(header("a\r\nBcc: b"), "a  Bcc: b");
    }
}
