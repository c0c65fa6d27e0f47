//! What `postrider config new` and the traces know about a kind of sink.

/// Settings for a new section of the configuration file, each with its value.
pub type NewSettings = Vec<(&'static str, toml::Value)>;

/// A form of address by which `config new` recognises a kind of sink. Write its texts in lower
/// case. If an address has the forms of several kinds, the variant that is listed first wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressForm {
    /// An HTTP URL of a host at AWS, whose name has one of these labels.
    AwsEndpoint(&'static [&'static str]),
    /// An HTTP URL, unless its host's name has this ending.
    HttpExcept(&'static str),
    /// A URL with one of these schemes. A suffix such as `+tls` is ignored.
    Scheme(&'static [&'static str]),
    /// The name of a resource of this service at AWS.
    Arn(&'static str),
    /// A text that contains this one, such as a connection string with its keyword.
    Containing(&'static str),
    /// Only this text.
    Exactly(&'static str),
    /// A path with one of these endings. A `file:` URL is turned into its path.
    File(&'static [&'static str]),
}

/// The facts about a kind of sink that do not depend on any configuration.
#[derive(Debug, Clone, Copy)]
pub struct SinkProfile {
    /// The spans' `messaging.system`: the name that OpenTelemetry's semantic conventions give to
    /// the broker, or else the kind's own name.
    pub messaging_system: &'static str,
    /// The setting that takes the address.
    pub address_key: &'static str,
    /// The forms of the kind's addresses.
    pub address_forms: &'static [AddressForm],
    /// Returns an address in the spelling that the setting takes, or says why it cannot take it.
    pub respell: fn(&str) -> Result<String, &'static str>,
    /// Whether a token may stand in place of the user's name, so that every login is a secret.
    pub has_token_in_login: bool,
    /// Whether a token may stand in the path or the query.
    pub has_token_in_path: bool,
    /// Returns the settings without which a new sink would be refused, or would log a warning.
    /// The user's own settings replace them.
    pub list_defaults: fn(&NewSink<'_>) -> NewSettings,
}

/// The sink that `config new` is about to write.
#[derive(Debug, Clone, Copy)]
pub struct NewSink<'a> {
    /// Whether the address plainly names this host or one in a private network.
    pub is_private: bool,
    /// The settings that the user has given.
    pub given: &'a toml::Table,
}

impl SinkProfile {
    /// Returns the profile of a sink that takes its address as it is, and needs no other setting.
    pub const fn new(
        messaging_system: &'static str,
        address_key: &'static str,
        address_forms: &'static [AddressForm],
    ) -> Self {
        Self {
            messaging_system,
            address_key,
            address_forms,
            respell: |address| Ok(address.to_owned()),
            has_token_in_login: false,
            has_token_in_path: false,
            list_defaults: |_| Vec::new(),
        }
    }
}

/// Returns the defaults of a broker's sink that has the setting `names`.
pub fn keep_names(_: &NewSink<'_>) -> NewSettings {
    vec![("names", "as-given".into())]
}
