//! Builds a [`Config`] from the command line, the environment or a configuration file.

use go_fmt::quoted;

use super::{
    ClusterState, Config, LoadError, Note, Url, advice, command_line, environment, file, help,
    invalid, settings::Settings, table::flags, validate,
};

/// The action that a command line requests.
#[derive(Debug)]
pub enum Outcome {
    /// Run a member.
    Run(Box<Config>),
    /// Print this text and exit with code 0.
    Print(String),
}

/// Reads the command line (without the program name), the environment, and the configuration file if one is specified.
///
/// Logging is not initialized yet, so log messages are appended to `notes`, even if loading fails.
pub fn load(
    args: &[String],
    variables: &[(String, String)],
    notes: &mut Vec<Note>,
) -> Result<Outcome, LoadError> {
    let line = command_line::parse(args)?;
    if line.help {
        return Ok(Outcome::Print(help::help()));
    }
    if let Some(stray) = &line.stray {
        let advice = advice::stray_arg_hint(stray, line.before_stray.as_deref());
        return Err(LoadError::Invalid(format!(
            "{} is not a valid flag{advice}",
            quoted(stray)
        )));
    }
    let mut settings = line.settings;
    if settings.get("version") {
        // An invalid variable is fatal only when starting a server.
        let _ = environment::apply(&mut settings, variables);
        let announced_version = settings.text("announced-server-version");
        return Ok(Outcome::Print(help::version(announced_version)));
    }
    let variable = variables
        .iter()
        .find(|(name, _)| name == "ETCD_CONFIG_FILE");
    let variable = variable.map_or("", |(_, path)| path);
    let path = match settings.text("config-file") {
        "" => variable,
        path => path,
    };
    let mut warnings = Vec::new();
    let advertise_unset = if path.is_empty() {
        notes.extend(environment::apply(&mut settings, variables)?);
        settings.is_specified("listen-client-urls")
            && !settings.is_specified("advertise-client-urls")
    } else {
        let config_file = file::read(path.as_ref())?;
        notes.push(Note::FileUsed(path.into()));
        notes.extend(config_file.notes);
        // The Debian package sets this variable, and cannot edit the file.
        let is_retained = |(name, _): &(String, String)| {
            name == "ETCD_ANNOUNCED_SERVER_VERSION"
                && !config_file
                    .settings
                    .is_specified("announced-server-version")
        };
        let (retained, ignored): (Vec<_>, Vec<_>) =
            variables.iter().cloned().partition(is_retained);
        notes.extend(replaced_by_file(&settings, &ignored));
        settings = config_file.settings;
        warnings = config_file.warnings;
        notes.extend(environment::apply(&mut settings, &retained)?);
        false
    };
    let config = settings.resolve().and_then(|extra_notes| {
        notes.extend(extra_notes);
        validate::build(&settings, advertise_unset, notes)
    });
    match config {
        Ok(mut config) => {
            if environment::is_in_image(variables) {
                crate::overlooked_data::check_volume(&config)?;
            }
            config.file_warnings = warnings;
            Ok(Outcome::Run(Box::new(config)))
        }
        Err(LoadError::Invalid(message)) => {
            let error = LoadError::Invalid(settings.with_sources(message));
            Err(file::with_warnings(error, &warnings))
        }
        Err(other) => Err(other),
    }
}

/// Reports the flags and variables that are ignored because a configuration file is used.
fn replaced_by_file(
    command_line_settings: &Settings,
    variables: &[(String, String)],
) -> impl Iterator<Item = Note> {
    let is_set = |variable: String| {
        (variables.iter()).any(|(name, text)| *name == variable && !text.is_empty())
    };
    let settings = flags().filter(|flag| !["config-file", "version"].contains(&flag.name));
    let overridden = settings.filter(move |flag| {
        command_line_settings.is_specified(flag.name) || is_set(flag.env_var())
    });
    overridden.map(|flag| Note::Ignored {
        name: flag.name,
        reason: "flags and environment variables are ignored when --config-file is set",
    })
}

/// Builds the configuration of an embedded member. Unlike the server, it has no URLs by default.
pub fn embedded(flags: &[String], notes: &mut Vec<Note>) -> Result<Config, LoadError> {
    let explicit = command_line::parse(flags)?.settings;
    let mut config = match load(flags, &[], notes)? {
        Outcome::Run(config) => *config,
        Outcome::Print(text) => return Err(LoadError::Usage(text)),
    };
    for (flag, urls) in [
        ("listen-peer-urls", &mut config.listen_peer_urls),
        ("listen-client-urls", &mut config.listen_client_urls),
        ("advertise-client-urls", &mut config.advertise_client_urls),
    ] {
        if !explicit.is_specified(flag) && !explicit.is_specified("config-file") {
            urls.clear();
        }
    }
    if config.listen_client_urls.is_empty() {
        notes.retain(|note| *note != Note::SharedPort);
    }
    // etcd derives the initial cluster from the advertised URLs only for a member that does not have the default name.
    // The default cluster can never match an assigned port.
    let has_port_zero = config.advertise_peer_urls.iter().any(Url::has_port_zero);
    if has_port_zero
        && !config.explicit_settings.is_specified("initial-cluster")
        && config.discovery.is_none()
    {
        config.initial_cluster = validate::single_member_cluster(&config);
    }
    check_peer_port_zero(&config)?;
    Ok(config)
}

/// Rejects port 0 in a peer URL that other members would have to know before this one starts.
fn check_peer_port_zero(config: &Config) -> Result<(), LoadError> {
    let members = config.initial_cluster.split(',');
    let members: Vec<_> = members
        .filter_map(|member| member.split_once('='))
        .collect();
    let is_port_zero = |url: &str| url.parse().is_ok_and(|url: Url| url.has_port_zero());
    let has_port_zero = config.advertise_peer_urls.iter().any(Url::has_port_zero)
        || members.iter().any(|(_, url)| is_port_zero(url));
    let is_single_member = config.initial_cluster_state == ClusterState::New
        && members.iter().all(|(name, _)| *name == config.name);
    if has_port_zero && !is_single_member {
        return invalid(
            "a peer URL can have port 0 only if the member bootstraps a cluster alone; the members of a larger cluster \
             need fixed peer ports, because they must know each other's URLs before they start",
        );
    }
    Ok(())
}
