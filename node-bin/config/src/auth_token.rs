//! Parses `--auth-token`, which selects the token type and the JWT options, for example
//! `jwt,sign-method=RS256,priv-key=key.pem` (etcd: server/auth/store.go, `decomposeOpts`).

use go_fmt::quoted;

/// The type of token issued to users when they authenticate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthToken {
    /// Random tokens, stored by every member.
    Simple,
    /// Signed JWTs, with their options. Each option appears at most once.
    Jwt(Vec<(String, String)>),
    /// No tokens.
    None,
}

impl AuthToken {
    /// Parses the flag's value.
    ///
    /// # Errors
    /// Returns a message that explains why the value is invalid.
    pub fn parse(text: &str) -> Result<AuthToken, String> {
        let mut parts = text.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options: Vec<(String, String)> = Vec::new();
        for part in parts {
            let (name, value) = part
                .split_once('=')
                .filter(|(_, value)| !value.contains('='))
                .ok_or_else(|| format!("{} does not have the form name=value", quoted(part)))?;
            if options.iter().any(|(existing, _)| existing == name) {
                return Err(format!("{name} is set twice"));
            }
            options.push((name.into(), value.into()));
        }
        match kind {
            "simple" => Ok(AuthToken::Simple),
            "jwt" => Ok(AuthToken::Jwt(options)),
            "" => Ok(AuthToken::None),
            _ => Err(format!("unknown token type {}", quoted(kind))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_token_type_and_its_options() {
        let parse = AuthToken::parse;
        assert_eq!(parse("simple"), Ok(AuthToken::Simple));
        assert_eq!(parse("simple,x=y"), Ok(AuthToken::Simple));
        assert_eq!(parse(""), Ok(AuthToken::None));
        let options = [("sign-method", "RS256"), ("ttl", "")];
        let options = options.map(|(name, value)| (name.to_string(), value.to_string()));
        assert_eq!(
            parse("jwt,sign-method=RS256,ttl="),
            Ok(AuthToken::Jwt(options.to_vec()))
        );
        for (text, reason) in [
            ("jwt,x", r#""x" does not have the form name=value"#),
            ("jwt,x=y=z", r#""x=y=z" does not have the form name=value"#),
            ("jwt,x=1,x=1", "x is set twice"),
            ("JWT", r#"unknown token type "JWT""#),
        ] {
            assert_eq!(parse(text), Err(reason.into()));
        }
    }
}
