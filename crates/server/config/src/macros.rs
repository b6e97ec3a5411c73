//! The `settings!` macro, which generates the configuration types from one row per setting.
//!
//! A row in `lib.rs` looks like this:
//!
//! ```text
//! /// Address to listen on for peers [default: --listen]
//! ///
//! /// May be the same as `listen`.
//! PeerListen "peer-listen" peer_listen: SocketAddr => (listen, "as listen");
//! ```
//!
//! | Part | Purpose |
//! |---|---|
//! | First paragraph | The flag's help and the field's documentation |
//! | Other paragraphs | The field's documentation only |
//! | `PeerListen` | The variant of [`Key`](crate::Key) |
//! | `"peer-listen"` | The flag and TOML key; also determines the environment variable |
//! | `peer_listen` | The field of [`Config`](crate::Config) |
//! | `SocketAddr` | The field's type, which implements [`SettingValue`] |
//! | `= VALUE` | A constant default, which is appended to the help |
//! | `=> (VALUE, "why")` | A computed default, which the help must describe itself |
//! | `, check CHECK` | An optional [validator](crate::validate) for this value alone |
//!
//! A default may use the fields of earlier rows, and the [`Resolver`] under the name between the
//! bars. Rows appear in `--help` and `config show` in table order. The fields after `with` are
//! computed and are not settings.
//!
//! [`SettingValue`]: crate::setting_value::SettingValue
//! [`Resolver`]: crate::resolve::Resolver

/// Generates `Key` and the configuration struct from the rows.
macro_rules! settings {
    (
        $(#[$about:meta])*
        pub struct $config:ident |$resolver:ident| {
            $(
                $(#[doc = $doc:literal])+
                $key:ident $name:literal $field:ident: $type:ty
                    $(= $default:expr)? $(=> $derived:expr)? $(, check $check:expr)?;
            )+
        } with {
            $($(#[$about_more:meta])+ $more:ident: $more_type:ty = $computed:expr;)*
        }
    ) => {
        /// Identifies a setting. Variants are ordered as in `--help` and `config show`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Key {
            $(#[doc = concat!("See [`Config::", stringify!($field), "`].")] $key,)+
        }

        impl Key {
            /// Every setting, in order.
            pub const ALL: [Self; [$(Self::$key),+].len()] = [$(Self::$key),+];

            /// Returns the TOML key, which is also the long flag's name.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$key => $name,)+ }
            }

            /// The flag of this setting.
            fn flag(self) -> clap::Arg {
                match self {
                    $(Self::$key => args::flag::<$type>($name, &[$($doc),+], &[$($default)?]),)+
                }
            }
        }

        $(#[$about])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $config {
            $($(#[doc = $doc])+ pub $field: $type,)+
            $($(#[$about_more])+ pub $more: $more_type,)*
        }

        impl $config {
            /// Parses every setting, or computes its default, and lists the effective values.
            fn read(
                $resolver: &Resolver<'_>,
            ) -> Result<(Self, Vec<EffectiveSetting>), ConfigError> {
                let mut settings = Vec::new();
                $(let $field: $type = $resolver.read(Key::$key, &mut settings, || {
                    $(($default, ""))? $($derived)?
                })?;)+
                $(let $more = $computed;)*
                Ok((Self { $($field,)+ $($more,)* }, settings))
            }

            /// Returns the value of every setting. None is a secret, because those are in files.
            #[must_use]
            pub fn values(&self) -> Vec<(Key, String)> {
                vec![$((Key::$key, setting_value::SettingValue::format(&self.$field)),)+]
            }

            /// Runs each row's validator and returns the errors.
            fn errors(&self) -> Vec<ConfigError> {
                let checked = [
                    $($($check(Key::$key, &self.$field),)?)+
                ];
                checked.into_iter().filter_map(Result::err).collect()
            }
        }
    };
}

pub(crate) use settings;
