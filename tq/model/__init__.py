"""The data model that all components share: task specs, options, enums, cron expressions and CBOR."""
