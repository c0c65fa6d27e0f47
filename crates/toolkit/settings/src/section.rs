//! The values of one TOML table of the configuration file, such as `[source]`.
//!
//! Invariant: every value has the type and lies in the range that its setting declares.

use std::path::PathBuf;

use postrider_core::{Error, Notice, Secret};

use crate::{Key, Place, Problem, Setting, Shape, Value};

/// One TOML table of the configuration file, such as `[source]`, after it was read. The default is
/// a table without values.
#[derive(Clone, Default)]
pub struct Section {
    /// The name in messages, such as `sink[0]`.
    pub name: String,
    /// Where the table starts; `None` if the file does not have it.
    pub place: Option<Place>,
    /// The folder at which relative paths start.
    pub folder: PathBuf,
    /// The settings whose value was invalid, or is an `env:`, `file:` or `${NAME}` reference that
    /// was not looked up. They read as their defaults.
    pub unresolved: Vec<&'static str>,
    pub(crate) route: Option<String>,
    pub(crate) is_member: bool,
    pub(crate) selection: String,
    pub(crate) looked_up: Vec<Secret>,
    pub(crate) keys: Vec<&'static Key>,
    pub(crate) values: Vec<(&'static str, Value, Place)>,
}

impl Section {
    /// Returns the sections of a [`Value::Tables`]; none for any other value.
    pub fn list_nested(value: Value) -> Vec<Self> {
        let Value::Tables(tables) = value else { return Vec::new() };
        let add_location = |(name, value)| (name, value, Place::START);
        let values = tables.into_iter().map(|table| table.into_iter().map(add_location).collect());
        values.map(|values| Self { values, ..Self::default() }).collect()
    }

    /// Returns the setting's value, or its default.
    ///
    /// # Panics
    /// If the setting's declared default does not fit its own type or range.
    pub fn get<T: Setting>(&self, key: &Key) -> T {
        T::from_value(self.get_value(key))
    }

    /// Returns the values that the section's texts, such as templates, take from variables and
    /// files. They can become part of a message, and are secrets there too.
    pub fn list_looked_up(&self) -> Vec<Secret> {
        // A template sends a doubled brace as a single one.
        let render = |it: &Secret| it.expose().replace("{{", "{").replace("}}", "}").into();
        self.looked_up.iter().map(render).collect()
    }

    fn get_value(&self, key: &Key) -> Value {
        let given = self.values.iter().find(|(name, ..)| *name == key.name);
        given.map_or_else(|| key.parse_default(), |(_, value, _)| value.clone())
    }

    /// Returns the value or default of a setting that only some kinds have, such as `partitions`.
    /// Returns `None` if this section's kind lacks the setting, or the setting has neither a value
    /// nor a default.
    pub fn find<T: Setting>(&self, name: &str) -> Option<T> {
        self.get(self.keys.iter().find(|key| key.name == name)?)
    }

    /// Returns every setting with its value or default. The values may hold secrets.
    pub fn list_values(&self) -> impl Iterator<Item = (&'static Key, Value)> {
        self.keys.iter().map(|key| (*key, self.get_value(key)))
    }

    /// Returns the name of the route, if the process runs several routes. The name goes into
    /// metrics and into the names of producers.
    pub fn route(&self) -> Option<&str> {
        self.route.as_deref()
    }

    /// Sets the [route](Self::route).
    pub fn set_route(&mut self, name: Option<&str>) {
        self.route = name.map(str::to_owned);
    }

    /// Returns the name of the [route](Self::route) if that route is a member of a fleet. A sink
    /// must keep the event ids of different members apart, and must not use a member's name in
    /// metrics.
    pub fn member(&self) -> Option<&str> {
        if self.is_member { self.route() } else { None }
    }

    /// Sets the [member](Self::member).
    pub fn set_member(&mut self, name: &str) {
        self.set_route(Some(name));
        self.is_member = true;
    }

    /// Returns the flag that limits a command to this source's route or member, with a space before
    /// it. It is empty for a file's single route.
    pub fn selection(&self) -> &str {
        &self.selection
    }

    /// Sets the [selection](Self::selection).
    pub fn set_selection(&mut self, flag: String) {
        self.selection = flag;
    }

    /// Gives a value to a setting that is not a list. `env:`, `file:` and `${NAME}` in the text are
    /// not looked up.
    ///
    /// # Errors
    /// A message that says why the text is not a valid value of the setting.
    pub fn set(&mut self, key: &Key, text: Secret, place: Place) -> Result<(), Notice> {
        let parsed = key.parse(text.expose())?;
        let value = if key.shape == Shape::Secret { Value::Secret(text) } else { parsed };
        self.unresolved.retain(|name| *name != key.name);
        self.values.retain(|(name, ..)| *name != key.name);
        self.values.push((key.name, value, place));
        Ok(())
    }

    /// Returns the values that the file sets, so that the caller can change their texts.
    pub fn values_mut(&mut self) -> impl Iterator<Item = (&'static Key, &mut Value)> {
        let keys = &self.keys;
        self.values.iter_mut().filter_map(move |(name, value, _)| {
            Some((*keys.iter().find(|key| key.name == *name)?, value))
        })
    }

    /// Returns the section as if the file had left out this setting.
    #[must_use]
    pub fn without(mut self, key: &str) -> Self {
        self.values.retain(|(name, ..)| *name != key);
        self
    }

    /// Returns the line and column at which the file gives the setting a value, if it does.
    pub fn place_of(&self, key: &str) -> Option<Place> {
        self.values.iter().find(|(name, ..)| *name == key).map(|(.., place)| *place)
    }

    /// Builds a problem that points at the setting's value in the file, or at the start of the
    /// section if the setting was left out.
    pub fn refuse(&self, key: &str, text: Notice) -> Problem {
        let place = self.place_of(key).or(self.place);
        Problem { place, key: format!("{}.{key}", self.name), text }
    }

    /// Turns an adapter's error into a problem at the line of the [setting](Error::key) that the
    /// error blames. If it blames no setting of this section, the problem is at its start.
    pub fn locate(&self, error: &Error) -> Problem {
        match error.key().filter(|name| self.keys.iter().any(|key| key.name == *name)) {
            Some(key) => self.refuse(key, describe_without_key(error, key)),
            None => Problem { place: self.place, key: self.name.clone(), text: error.to_notice() },
        }
    }

    /// Works like [`locate`](Self::locate), and also finds a setting of the `nested` tables, which
    /// the error blames by its path, such as `table[2].name`.
    pub fn locate_among(&self, nested: &[Self], error: &Error) -> Problem {
        let find = |entry: &Self| {
            let path = error.key()?;
            let own = entry.name.strip_prefix(&self.name)?.strip_prefix('.')?;
            let key = path.strip_prefix(own)?.strip_prefix('.')?;
            Some(entry.refuse(key, describe_without_key(error, path)))
        };
        nested.iter().find_map(find).unwrap_or_else(|| self.locate(error))
    }
}

/// Returns the error without the leading name of its setting, which a [`Problem`] shows anyway.
fn describe_without_key(error: &Error, key: &str) -> Notice {
    let prefix = format!("{key}: ");
    error.to_notice().map_problem(|text| text.strip_prefix(&prefix).unwrap_or(text).to_owned())
}
