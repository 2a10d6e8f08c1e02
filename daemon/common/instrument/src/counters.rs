//! Named counters.

/// Defines a struct of counters that can be listed with their names and help texts.
#[macro_export]
macro_rules! counters {
    ($(#[$about:meta])* $vis:vis struct $Counters:ident; $($(#[doc = $doc:literal])+ $name:ident,)*) => {
        $(#[$about])*
        ///
        /// The counters never decrease.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        $vis struct $Counters {
            $($(#[doc = $doc])+ $vis $name: u64,)*
        }

        impl ::std::ops::Add for $Counters {
            type Output = Self;

            fn add(self, other: Self) -> Self {
                Self { $($name: self.$name + other.$name,)* }
            }
        }

        impl $Counters {
            /// The counters by name with what each of them counts, in a fixed order.
            $vis fn iter(&self) -> impl Iterator<Item = $crate::Counter> + use<> {
                [$($crate::Counter {
                    name: stringify!($name),
                    about: concat!($($doc),+).trim_ascii_start(),
                    count: self.$name,
                },)*].into_iter()
            }
        }
    };
}
