"""Base views, dialogs and navigation shared by the pages of all features."""
