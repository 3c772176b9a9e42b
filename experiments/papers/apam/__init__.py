"""APAM: asynchronous AMSGrad."""
