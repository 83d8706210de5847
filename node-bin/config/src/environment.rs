//! Reads settings from environment variables: `ETCD_FOO_BAR` sets `--foo-bar` (etcd: pkg/flags/flag.go,
//! `SetFlagsFromEnv`).
//!
//! Invariant: specifying a setting both as a flag and as a variable is an error. Neither silently takes precedence.

use go_fmt::quoted;

use super::{
    LoadError, advice,
    flags::ENV_PREFIX,
    settings::{Note, Settings},
    table::flags,
};

/// A variable that container images set. It does not correspond to a setting.
const RESERVED_VARIABLE: &str = "ETCD_VERSION";
/// `DEFAULT_ETCD_FOO_BAR` applies only if `ETCD_FOO_BAR` is unset and no flags are passed. Container images use this
/// for their defaults, because flags built into an image would conflict with the user's environment variables.
const DEFAULT_PREFIX: &str = "DEFAULT_";

/// Whether the server runs in the container image, which sets default variables.
pub(crate) fn is_in_image(variables: &[(String, String)]) -> bool {
    let prefix = format!("{DEFAULT_PREFIX}{ENV_PREFIX}");
    variables.iter().any(|(name, _)| name.starts_with(&prefix))
}

/// Adds the settings from `variables` to those of the command line.
pub(crate) fn apply(
    settings: &mut Settings,
    variables: &[(String, String)],
) -> Result<Vec<Note>, LoadError> {
    let mut notes = Vec::new();
    let mut first_error = None;
    let find = |name: &str| variables.iter().find(|(variable, _)| variable == name);
    if let Some((_, value)) = find(RESERVED_VARIABLE).filter(|(_, value)| !value.is_empty()) {
        notes.push(Note::VariableReserved {
            name: RESERVED_VARIABLE,
            value: value.clone(),
        });
    }
    let has_flags = flags().any(|flag| settings.is_specified(flag.name));
    for flag in flags() {
        let name = flag.env_var();
        let default = || find(&format!("{DEFAULT_PREFIX}{name}")).filter(|_| !has_flags);
        let explicit = find(&name).filter(|_| name != RESERVED_VARIABLE);
        let Some((name, text)) = explicit.or_else(default) else {
            continue;
        };
        if settings.is_specified(flag.name) {
            return Err(LoadError::Conflict {
                variable: name.clone(),
            });
        }
        if text.is_empty() {
            continue;
        }
        match flag.parse(text) {
            Ok(value) => {
                settings.insert_from(name.clone(), flag, value);
                let name = name.clone();
                let value = text.clone();
                notes.push(Note::VariableUsed { name, value });
            }
            Err(reason) => {
                let reason = advice::explain(flag, text, &reason);
                first_error.get_or_insert(format!(
                    "invalid value {} for {name}: {reason}",
                    quoted(text)
                ));
            }
        }
    }
    if let Some(message) = first_error {
        return Err(LoadError::Invalid(message));
    }
    for (name, value) in variables {
        let is_setting = || flags().any(|flag| flag.env_var() == *name);
        if name.starts_with(ENV_PREFIX) && (value.is_empty() || !is_setting()) {
            notes.push(Note::VariableUnknown(format!("{name}={value}")));
        }
    }
    Ok(notes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command_line;

    fn variables(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect()
    }

    #[test]
    fn variables_set_flags_that_are_not_on_the_command_line() {
        let mut settings = Settings::default();
        let notes = apply(
            &mut settings,
            &variables(&[
                ("ETCD_NAME", "x"),
                ("ETCD_PRE_VOTE", "false"),
                ("ETCD_FOO", "1"),
                ("PATH", "/"),
                ("ETCD_DATA_DIR", ""),
            ]),
        );
        assert_eq!(settings.text("name"), "x");
        assert!(!settings.get::<bool>("pre-vote"));
        assert!(!settings.is_specified("data-dir"));
        let unknown = |text: &str| Note::VariableUnknown(text.into());
        let notes = notes.unwrap();
        assert!(
            notes.contains(&unknown("ETCD_FOO=1")) && notes.contains(&unknown("ETCD_DATA_DIR="))
        );
        assert_eq!(notes.len(), 4);
    }

    #[test]
    fn a_variable_for_a_given_flag_is_a_conflict_even_if_empty() {
        for value in ["x", ""] {
            let mut settings = command_line::parse(&["--name=y".to_string()])
                .unwrap()
                .settings;
            let result = apply(&mut settings, &variables(&[("ETCD_NAME", value)]));
            assert_eq!(
                result,
                Err(LoadError::Conflict {
                    variable: "ETCD_NAME".into()
                })
            );
        }
    }

    #[test]
    fn default_etcd_env_vars_apply_only_without_flags_or_an_overriding_env_var() {
        let name = |args: &[&str], extra_variables: &[(&str, &str)]| {
            let args: Vec<String> = args.iter().map(ToString::to_string).collect();
            let mut settings = command_line::parse(&args).unwrap().settings;
            let image = [("DEFAULT_ETCD_NAME", "image")];
            apply(
                &mut settings,
                &variables(&[&image[..], extra_variables].concat()),
            )
            .unwrap();
            settings.text("name").to_string()
        };
        assert_eq!(name(&[], &[("ETCD_DATA_DIR", "x")]), "image");
        assert_eq!(name(&[], &[("ETCD_NAME", "own")]), "own");
        assert_eq!(name(&["--data-dir=x"], &[]), "");
    }

    #[test]
    fn bad_values_name_the_variable() {
        let result = apply(
            &mut Settings::default(),
            &variables(&[("ETCD_HEARTBEAT_INTERVAL", "100 # ms")]),
        );
        let message = "invalid value \"100 # ms\" for ETCD_HEARTBEAT_INTERVAL: parse error; \
                       it must be a whole number, 0 or more";
        assert_eq!(result, Err(LoadError::Invalid(message.into())));
    }

    #[test]
    fn the_etcd_version_env_var_is_ignored_and_reported_as_reserved() {
        let notes = apply(
            &mut Settings::default(),
            &variables(&[("ETCD_VERSION", "v3.6.1")]),
        )
        .unwrap();
        assert_eq!(
            notes,
            [Note::VariableReserved {
                name: "ETCD_VERSION",
                value: "v3.6.1".into()
            }]
        );
    }
}
