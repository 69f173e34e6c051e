//! Text is read as its author meant it, or refused with the cause.

use super::*;

fn utf16(text: &str) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    marked.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn every_file_may_be_in_utf16_and_only_its_comments_in_another_encoding() {
    let site = Site::new(crate::PROGRAM, "encodings");
    site.certify("n1");
    let secret = site.done(&words("secret create --cluster encodings"));
    let token = site.done(&words("token create --ca ca --prefix web"));
    let [ca, key] =
        ["n1/ca.pem", "n1/node.key"].map(|it| fs::read_to_string(site.path(it)).unwrap());

    for (settings, file, text) in [
        ("", "node.toml", "tags.a = 'some long value'"),
        ("seeds_file = 'seeds'", "seeds", "127.0.0.1:1"),
        ("denied_file = 'denied'", "denied", "node n2"),
        ("node = 'n1'\nsecret_file = 'secret'", "secret", &secret),
        ("token_file = 'token'", "token", &token),
        ("tls_dir = 'n1'", "n1/ca.pem", &ca),
        ("tls_dir = 'n1'", "n1/node.key", &key),
    ] {
        replace(&site, "node.toml", settings);

        replace(&site, file, [b"# B\xfcro\n", text.as_bytes()].concat());
        assert_says(&check(&site), 0, "");

        // In the configuration file, the middle is inside the value.
        let (begin, end) = text.as_bytes().split_at(text.len() / 2);
        replace(&site, file, [begin, b"\xfc", end].concat());
        assert_says(&check(&site), 5, " as UTF-8");

        replace(&site, file, utf16(&format!("# 上月 old\r\n{text}")));
        assert_says(&check(&site), 0, "");
    }
}

#[test]
fn a_file_in_der_is_refused_with_its_conversion() {
    let site = Site::new(crate::PROGRAM, "der");
    site.certify("n1");
    replace(&site, "node.toml", "tls_dir = 'n1'");
    let ca = boring::x509::X509::from_pem(&fs::read(site.path("n1/ca.pem")).unwrap()).unwrap();

    replace(&site, "n1/ca.pem", ca.to_der().unwrap());
    assert_says(&check(&site), 5, "openssl x509 -inform der");
    let inspected = site.run(&words("tls inspect n1/ca.pem"));
    assert_says(&inspected, 5, "openssl x509 -inform der");
}

#[test]
fn a_trusted_certificate_is_found_by_the_check() {
    let site = Site::new(crate::PROGRAM, "trusted");
    site.certify("n1");
    replace(&site, "node.toml", "tls_dir = 'n1'");
    let ca = fs::read_to_string(site.path("n1/ca.pem")).unwrap();
    let trusted = ca.replace("CERTIFICATE", "TRUSTED CERTIFICATE");

    replace(&site, "n1/ca.pem", ca + &trusted);
    assert_says(&check(&site), 5, "ca.pem: block 2 is a TRUSTED CERTIFICATE");
}

#[test]
fn what_only_a_shell_would_remove_is_refused_with_the_cause() {
    let site = Site::new(crate::PROGRAM, "quotes");
    let node = site.node("n1");
    replace(&site, "node.toml", "");

    for (variable, value, cause) in [
        ("NODOSUM_TAG", "\"role=web\"", "remove the quotes"),
        ("NODOSUM_TAG", "zone=a,role='web'", "remove the quotes"),
        ("NODOSUM_HTTP_NAME", "\"n1.example\"", "remove the quotes"),
        ("NODOSUM_STATE_DIR", "\"/srv/n1\"", "remove the quotes"),
        (
            "NODOSUM_STATE_DIR",
            "/srv/n1\r",
            "remove the space or line end",
        ),
        (
            "NODOSUM_DEFAULT_STATE_DIR",
            "~/n1",
            "only a shell replaces '~'",
        ),
    ] {
        let mut check = node.command(&words("config check node.toml"));
        let output = check.env(variable, value).output().unwrap();
        assert_says(&output, 5, cause);
        assert_says(&output, 5, variable);
    }

    replace(&site, "node.toml", "state_dir = '~/n1'");
    assert_says(&check(&site), 5, "node.toml:1: state_dir");
    assert_says(
        &site.run(&words("secret create --cluster a --out=~/a")),
        2,
        "only a shell",
    );
}

#[test]
fn spaces_around_the_equals_sign_of_a_tag_mean_nothing() {
    let site = Site::new(crate::PROGRAM, "spaces");
    let variable = r#"NODOSUM_TAG=role = web, owner =O'Neil ports= {"a": [1, 2]}"#;
    let node = started(site.node("n1").within(&["env", variable]));

    let tags = serde_json::json!({"role": "web", "owner": "O'Neil", "ports": r#"{"a": [1, 2]}"#});
    assert_eq!(node.member("n1")["tags"], tags);
}
