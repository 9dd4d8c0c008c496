"""Steps that commit their value in a transaction of the application's own database."""
