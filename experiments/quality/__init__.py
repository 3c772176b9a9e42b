"""The suite that measures what sending less costs in loss."""
