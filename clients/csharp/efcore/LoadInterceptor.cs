using System.Linq.Expressions;
using Microsoft.EntityFrameworkCore.Diagnostics;
using Microsoft.EntityFrameworkCore.Metadata;

namespace Postrider;

/// <summary>
/// Discards the events that a constructor raises while EF Core loads an entity.
/// An <see cref="IMaterializationInterceptor"/> would slow down the loading of every entity, up to five times.
/// </summary>
internal sealed class LoadInterceptor : IInstantiationBindingInterceptor
{
    // EF Core builds a service provider for each instance.
    public static readonly LoadInterceptor Instance = new();

    public InstantiationBinding ModifyBinding(InstantiationBindingInterceptionData interceptionData, InstantiationBinding binding) =>
        binding.RuntimeType.IsAssignableTo(typeof(IRaisesEvents)) ? new ClearingBinding(binding) : binding;

    private sealed class ClearingBinding(InstantiationBinding inner) : InstantiationBinding(inner.ParameterBindings)
    {
        public override Type RuntimeType => inner.RuntimeType;

        public override InstantiationBinding With(IReadOnlyList<ParameterBinding> parameterBindings) =>
            new ClearingBinding(inner.With(parameterBindings));

        public override Expression CreateConstructorExpression(ParameterBindingInfo bindingInfo) =>
            Expression.Call(typeof(ClearingBinding), nameof(Clear), [RuntimeType], inner.CreateConstructorExpression(bindingInfo));

        public static T Clear<T>(T entity) where T : IRaisesEvents
        {
            entity.ClearEvents();
            return entity;
        }
    }
}
