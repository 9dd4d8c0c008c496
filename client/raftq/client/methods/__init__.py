"""The methods of `AsyncClient`, grouped by purpose. The examples use a blocking `Client`."""
