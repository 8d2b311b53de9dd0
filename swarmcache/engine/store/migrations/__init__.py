"""The numbered conversions of what earlier releases have stored in a cache directory."""
