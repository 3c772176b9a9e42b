"""The five papers and their rivals, in a Flax program with AdamW."""
